// Shifts the wall clock of the process that preloads this library: see clocks.py. x86-64 only.
//
// Quorate calls the vDSO directly, so replacing the C library's clock_gettime has no effect. This library
// redirects the process's private copy of the vDSO function instead.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SECOND_NS 1000000000LL
#define JUMP_RELATIVE 0xe9

// The contents of the file CLOCK_SHIFT_FILE, which the test changes while the process runs.
static volatile int64_t *shift_ns;

static int shifted_clock_gettime(clockid_t id, struct timespec *time) {
    long result;
    __asm__ volatile("syscall" : "=a"(result) : "a"(SYS_clock_gettime), "D"((long)id), "S"(time) : "rcx", "r11", "memory");
    if (result == 0 && (id == CLOCK_REALTIME || id == CLOCK_REALTIME_COARSE)) {
        int64_t ns = time->tv_sec * SECOND_NS + time->tv_nsec + *shift_ns;
        time->tv_sec = ns / SECOND_NS;
        time->tv_nsec = ns % SECOND_NS;
    }
    return result;
}

static void fail(const char *what) {
    perror(what);
    _exit(99);
}

static void make_vdso_writable(void) {
    unsigned long start = 0, end = 0;
    char line[512];
    FILE *maps = fopen("/proc/self/maps", "r");
    if (!maps) fail("shift_clock: /proc/self/maps");
    while (fgets(line, sizeof line, maps))
        if (strstr(line, "[vdso]")) sscanf(line, "%lx-%lx", &start, &end);
    fclose(maps);
    if (mprotect((void *)start, end - start, PROT_READ | PROT_WRITE | PROT_EXEC)) fail("shift_clock: mprotect");
}

__attribute__((constructor)) static void install(void) {
    const char *path = getenv("CLOCK_SHIFT_FILE");
    if (!path) return;
    int file = open(path, O_RDONLY | O_CLOEXEC);
    shift_ns = mmap(0, sizeof *shift_ns, PROT_READ, MAP_SHARED, file, 0);
    if (shift_ns == MAP_FAILED) fail(path);
    close(file);

    unsigned char *function = dlsym(dlopen("linux-vdso.so.1", RTLD_NOW | RTLD_NOLOAD), "__vdso_clock_gettime");
    if (!function) fail("shift_clock: __vdso_clock_gettime");
    // The exported symbol may be a jump that is too short to overwrite.
    if (function[0] == JUMP_RELATIVE) function += 5 + *(int32_t *)(function + 1);

    // mov rax, target; jmp rax
    unsigned char code[12] = {0x48, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xe0};
    void *target = shifted_clock_gettime;
    memcpy(code + 2, &target, sizeof target);
    make_vdso_writable();
    memcpy(function, code, sizeof code);
}
