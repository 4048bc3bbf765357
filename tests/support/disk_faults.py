"""Fails the reads of one file, or the fsyncs of one directory, in the processes that a test chooses.

    fault = DiskFault(node)             # from the next start of the node
    fault.fail_reads(path, times=1)     # at once, also while the node runs

Another process, such as a subcommand, gets `env=os.environ | fault.environment`.
"""

import errno
import platform
import struct
import subprocess
from pathlib import Path

import pytest

from support.cluster import Node

SOURCE = Path(__file__).with_name("fail_disk.c")
LAYOUT = struct.Struct("4q1024sq")
PREAD, FSYNC = 17, 74
ALWAYS = 1 << 60


class DiskFault:
    """The one fault of a node's disk. A new fault replaces the last."""

    def __init__(self, node: Node) -> None:
        if platform.machine() != "x86_64":
            pytest.skip("failing the system calls of a process needs x86-64")
        library = node.folder.with_suffix(".so")
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, SOURCE], check=True, timeout=120)

        self.path = node.folder.with_suffix(".fault")
        self.path.write_bytes(bytes(LAYOUT.size))
        self.environment = {"LD_PRELOAD": str(library), "DISK_FAULT_FILE": str(self.path)}
        node.environment |= self.environment

    def fail_reads(self, file: Path, at: int | None = None, times: int = ALWAYS, error: int = errno.EIO) -> None:
        """Fails the reads that include the byte `at`, or all reads."""
        start, end = (0, ALWAYS) if at is None else (at, at + 1)
        self._store(LAYOUT.pack(PREAD, error, start, end, bytes(file.resolve()), times))

    def fail_fsyncs(self, directory: Path, times: int = ALWAYS) -> None:
        self._store(LAYOUT.pack(FSYNC, errno.EIO, 0, 0, bytes(directory.resolve()), times))

    def heal(self) -> None:
        self._store(bytes(LAYOUT.size))

    def has_ended(self) -> bool:
        """Whether as many calls have failed as were to fail."""
        return bool(LAYOUT.unpack(self.path.read_bytes())[-1] <= 0)

    def _store(self, fault: bytes) -> None:
        # In place, because running processes have mapped the file.
        with self.path.open("r+b") as file:
            file.write(fault)
