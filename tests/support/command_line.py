"""The subcommands of the binary under test."""

import subprocess

from support.cluster import PATIENCE, binary


def quorate(*line: object, code: int = 0) -> str:
    """Checks the exit code. Returns standard output after a success, and standard error after a failure."""
    done = subprocess.run([binary(), *map(str, line)], capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout if code == 0 else done.stderr
