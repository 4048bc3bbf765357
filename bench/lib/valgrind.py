"""What a node needs to run under valgrind."""

# Valgrind takes the vDSO away, but prctl(PR_GET_AUXV) still names it. Without that call rustix reads /proc/self/auxv, which valgrind corrects.
WITHOUT_PRCTL = ["strace", "--seccomp-bpf", "-D", "-o", "/dev/null", "-f", "-e", "trace=prctl", "-e", "inject=prctl:error=EINVAL"]
