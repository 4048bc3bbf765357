// A preloaded library that fails pread and fsync on one path of its process. See disk_faults.py.
//
// The binary makes these system calls without libc, so a seccomp filter traps those that come from its own code.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <link.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <ucontext.h>
#include <unistd.h>

// The contents of the file that DISK_FAULT_FILE names.
static struct {
    long call, error;
    long from, to; // A read fails if it overlaps these offsets.
    char path[1024];
    long remaining; // How many more calls fail.
} *fault;

static int is_due(long call, long fd, long len, long offset) {
    if (fault->remaining <= 0 || fault->call != call) return 0;
    if (call == SYS_pread64 && (offset >= fault->to || offset + len <= fault->from)) return 0;

    char link[40], path[1024] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%ld", fd);
    if (readlink(link, path, sizeof path - 1) < 0 || strcmp(path, fault->path)) return 0;
    return __sync_fetch_and_sub(&fault->remaining, 1) > 0;
}

static void on_trap(int signal, siginfo_t *info, void *context) {
    greg_t *registers = ((ucontext_t *)context)->uc_mcontext.gregs;
    long fd = (int)registers[REG_RDI], len = registers[REG_RDX], offset = registers[REG_R10];
    int saved = errno;
    if (is_due(info->si_syscall, fd, len, offset)) {
        registers[REG_RAX] = -fault->error;
    } else {
        long result = syscall(info->si_syscall, fd, registers[REG_RSI], len, offset);
        registers[REG_RAX] = result == -1 ? -errno : result;
    }
    errno = saved;
}

// Finds the code of the binary, which is the first object.
static int find_code(struct dl_phdr_info *object, size_t size, void *found) {
    unsigned long *range = found;
    for (const ElfW(Phdr) *header = object->dlpi_phdr; header < object->dlpi_phdr + object->dlpi_phnum; header++) {
        if (header->p_type != PT_LOAD || !(header->p_flags & PF_X)) continue;
        range[0] = object->dlpi_addr + header->p_vaddr;
        range[1] = range[0] + header->p_memsz;
    }
    return 1;
}

__attribute__((constructor)) static void install(void) {
    int fd = open(getenv("DISK_FAULT_FILE"), O_RDWR);
    fault = mmap(0, sizeof *fault, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (fault == MAP_FAILED) abort();
    close(fd);

    struct sigaction action = {.sa_sigaction = on_trap, .sa_flags = SA_SIGINFO | SA_NODEFER};
    sigaction(SIGSYS, &action, 0);

    // Libraries are mapped far from the binary, so the upper half of an address tells them apart.
    unsigned long code[2] = {0};
    dl_iterate_phdr(find_code, code);
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, instruction_pointer) + 4),
        BPF_JUMP(BPF_JMP | BPF_JEQ, code[0] >> 32, 1, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ, code[1] >> 32, 0, 4),
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_pread64, 1, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_fsync, 0, 1),
        BPF_STMT(BPF_RET, SECCOMP_RET_TRAP),
        BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {sizeof filter / sizeof *filter, filter};
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) || prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program)) abort();
}
