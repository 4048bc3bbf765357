"""The servers that benchmarks compare, as processes on loopback."""

from __future__ import annotations

import ctypes
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from lib.load import encode

QUORATE_PORT, REDIS_PORT, ETCD_PORT = 6401, 6501, 6701
# tools/install-tools installs these. A distribution's redis-server is usually several releases older.
TOOLS = Path(__file__).resolve().parents[2] / ".tools"
REDIS, VALKEY = str(TOOLS / "redis/bin/redis-server"), str(TOOLS / "valkey/bin/valkey-server")
IN_MEMORY = "/dev/shm"
# Servers are idle if they use less than this share of a CPU for one interval.
IDLE_SHARE, IDLE_INTERVAL_SECONDS, IDLE_TIMEOUT_SECONDS = 0.2, 0.02, 3

More = Callable[[int], list[str]]


def nothing_more(_node: int) -> list[str]:
    return []


def slow_disk(ms: float) -> list[str]:
    """What to put before a command so that each of its fsyncs takes so long, if the files are in memory."""
    if not ms:
        return []
    if not shutil.which("strace"):
        sys.exit("a disk can only be made slower with strace: install it")
    calls = "fdatasync,fsync"
    # The tracer is the child, not the parent: the process that was started is the server.
    return ["strace", "-D", "-f", "--seccomp-bpf", "-o", "/dev/null", "-e", "signal=none", "-e", f"trace={calls}",
            "-e", f"inject={calls}:delay_exit={round(ms * 1000)}"]  # fmt: skip


def wait(port: int, what: str, check: Callable[[socket.socket], bool], seconds: float = 30) -> None:
    deadline = time.time() + seconds
    while time.time() < deadline:
        try:
            with socket.create_connection(("127.0.0.1", port), 1) as s:
                s.settimeout(2)
                if check(s):
                    return
        except OSError:
            pass
        time.sleep(0.05)
    sys.exit(f"{what} on port {port} did not come up")


def command(s: socket.socket, *words: str) -> bytes:
    s.sendall(encode(*words))
    return s.recv(65536)


def ask(port: int, *words: str) -> bytes:
    with socket.create_connection(("127.0.0.1", port), 60) as s:
        return command(s, *words)


def reply(stream: BinaryIO) -> Any:
    line = stream.readline().decode()
    kind, text = line[:1], line[1:-2]
    if kind in ("-", ""):
        raise SystemExit(f"a server replies {line!r}")
    if kind == "*":
        return [reply(stream) for _ in range(int(text))]
    if kind == "$":
        return None if text == "-1" else stream.read(int(text) + 2)[:-2].decode()
    return int(text) if kind == ":" else text


def call(port: int, *words: str) -> Any:
    """Sends a command on a new connection and decodes the reply. An error reply ends the program."""
    with socket.create_connection(("127.0.0.1", port), 60) as s, s.makefile("rb") as stream:
        s.sendall(encode(*words))
        return reply(stream)


def info(port: int, section: str) -> dict[str, str]:
    return dict(line.split(":", 1) for line in call(port, "INFO", section).splitlines() if ":" in line)


class Servers:
    """The processes of one side; ended by their ids."""

    started: list[Servers] = []

    def __init__(self) -> None:
        self.processes: list[subprocess.Popen[bytes]] = []
        Servers.started.append(self)

    @staticmethod
    def stop_all() -> None:
        """Also those that did not come up as a whole."""
        for servers in Servers.started:
            servers.stop()
        Servers.started.clear()

    def spawn(self, argv: list[str], log: str) -> None:
        with open(log, "ab") as out:
            self.processes.append(subprocess.Popen(argv, stdout=out, stderr=out))

    def stop(self) -> None:
        for p in self.processes:
            p.send_signal(signal.SIGTERM)
        for p in self.processes:
            try:
                p.wait(10)
            except subprocess.TimeoutExpired:
                p.kill()
                p.wait()

    def bytes_written(self) -> int:
        return sum(int(Path(f"/proc/{p.pid}/io").read_text().split("write_bytes: ")[1].split()[0]) for p in self.processes)

    def threads(self) -> Iterator[Path]:
        return (thread for p in self.processes for thread in Path(f"/proc/{p.pid}/task").iterdir())

    def wait_until_idle(self) -> None:
        """Gives replication, snapshots and child processes a limited time to finish, so that they do not slow the next measurement."""
        deadline = time.monotonic() + IDLE_TIMEOUT_SECONDS
        children = [Path(f"/proc/{p.pid}/task/{p.pid}/children") for p in self.processes]
        while time.monotonic() < deadline:
            before = cpu_time(self)
            time.sleep(IDLE_INTERVAL_SECONDS)
            is_quiet = cpu_time(self).since(before).total < IDLE_SHARE * IDLE_INTERVAL_SECONDS * 1e6
            if is_quiet and not any(file.exists() and file.read_text() for file in children):
                return


class CpuTime(NamedTuple):
    """Microseconds of all threads, of Quorate's main thread, and of its log thread."""

    total: float
    main: float
    log: float

    @property
    def other(self) -> float:
        return self.total - self.main - self.log

    def since(self, before: CpuTime) -> CpuTime:
        return CpuTime(*(now - then for now, then in zip(self, before, strict=True)))


def process_cpu_ns(pid: int) -> int:
    """Reads the process-wide clock, which includes threads that have exited."""
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, f"process {pid}: {os.strerror(error)}")
    return time.clock_gettime_ns(clock.value)


def cpu_time(*groups: Servers) -> CpuTime:
    """The sum over all processes since they started."""
    by_name = Counter[str]()
    for servers in groups:
        for thread in servers.threads():
            with suppress(FileNotFoundError, ProcessLookupError):  # The thread has exited.
                by_name[(thread / "comm").read_text().strip()] += int((thread / "schedstat").read_text().split()[0])
    total = sum(process_cpu_ns(p.pid) for servers in groups for p in servers.processes)
    return CpuTime(total / 1000, by_name["node"] / 1000, by_name["disk-log"] / 1000)


@contextmanager
def on_own_core(groups: list[Servers]) -> Iterator[None]:
    """Pins running servers to one core, and this thread with its new children to the others. Linux sometimes puts client and server on one."""
    *others, last = cores = sorted(os.sched_getaffinity(0))
    for thread in (thread for servers in groups for thread in servers.threads()):
        with suppress(ProcessLookupError):  # The thread has exited.
            os.sched_setaffinity(int(thread.name), [last])
    os.sched_setaffinity(0, others or cores)
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


@contextmanager
def workspace(in_memory: bool = False) -> Iterator[str]:
    """A temporary directory, in QUORATE_BENCH_DIR if that is set. All servers are stopped before it is deleted."""
    parent = IN_MEMORY if in_memory else os.environ.get("QUORATE_BENCH_DIR")
    with tempfile.TemporaryDirectory(prefix="quorate-bench-", dir=parent, ignore_cleanup_errors=True) as folder:
        try:
            yield folder
        finally:
            Servers.stop_all()


def start_quorate(binary: str, folder: str, nodes: int = 3, more: More = nothing_more, before: More = nothing_more, port: int = QUORATE_PORT) -> Servers:
    """`before` is put before the command of a node. `port` is that of the first node."""
    servers = Servers()
    for n in range(1, nodes + 1):
        argv = [*before(n), binary, "server", "--listen", f"127.0.0.1:{port + n - 1}", "--data-dir", f"{folder}/q{n}"]
        argv += ["--node-id", str(n), *more(n)]
        if n > 1:
            argv += ["--join", f"127.0.0.1:{port}", "--cluster-secret-file", f"{folder}/q1/cluster-secret"]
        servers.spawn(argv, f"{folder}/q{n}.log")
        wait(port + n - 1, "quorate", lambda s: b"PONG" in command(s, "PING"))
    wait(port, "the third voter", lambda s: b"quorate_voters:%d" % nodes in command(s, "INFO", "replication"))
    return servers


def start_redis(folder: str, more: More = nothing_more, port: int = REDIS_PORT, count: int = 3, binary: str = REDIS,
                before: list[str] | None = None) -> Servers:  # fmt: skip
    servers = Servers()
    for n in range(count):
        argv = [*(before or []), binary, "--port", str(port + n), "--save", "", "--appendonly", "no", "--dir", folder, "--daemonize", "no"]
        argv += ["--dbfilename", f"{port + n}.rdb", "--repl-diskless-sync-delay", "0", *more(n)]
        if n:
            argv += ["--replicaof", "127.0.0.1", str(port)]
        servers.spawn(argv, f"{folder}/r{port + n}.log")
        wait(port + n, binary, lambda s: b"PONG" in command(s, "PING"))
    wait(port, "its replicas", lambda s: b"connected_slaves:%d" % (count - 1) in command(s, "INFO", "replication"))
    wait_for_replicas(port, count - 1)
    return servers


def wait_for_replicas(port: int, count: int) -> None:
    """Waits until the replicas of a Redis primary have completed their full sync and acknowledged all writes."""

    def acknowledged(s: socket.socket) -> bool:
        # WAIT covers only what its own connection has written. PUBLISH is replicated and creates no key.
        command(s, "PUBLISH", "bench", "sync")
        return command(s, "WAIT", str(count), "1000") == b":%d\r\n" % count

    wait(port, "replication", acknowledged)


def start_safe(folder: str, port: int, binary: str = REDIS, before: list[str] | None = None) -> Servers:
    """The nearest to three nodes of Quorate: a primary and a replica that write each command to disk before they go on."""

    def more(n: int) -> list[str]:
        own = f"{folder}/safe{port + n}"
        os.mkdir(own)
        return ["--appendonly", "yes", "--appendfsync", "always", "--dir", own]

    return start_redis(folder, more, port, 2, binary, before)


def start_etcd(folder: str, before: list[str]) -> tuple[Servers, int]:
    """Three members, and the port of the leader."""
    servers = Servers()
    address = "http://127.0.0.1:{}".format
    members = ",".join(f"m{n}={address(ETCD_PORT + 10 + n)}" for n in range(3))
    for n in range(3):
        own, peers = address(ETCD_PORT + n), address(ETCD_PORT + 10 + n)
        servers.spawn(
            [*before, "etcd", "--name", f"m{n}", "--data-dir", f"{folder}/etcd{n}", "--listen-client-urls", own, "--advertise-client-urls", own,
             "--listen-peer-urls", peers, "--initial-advertise-peer-urls", peers, "--initial-cluster", members, "--log-level", "error"],
            f"{folder}/etcd{n}.log",
        )  # fmt: skip
    deadline = time.time() + 30
    while time.time() < deadline:
        for n in range(3):
            try:
                with socket.create_connection(("127.0.0.1", ETCD_PORT + n), 1) as s:
                    s.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
                    if b"\netcd_server_is_leader 1\n" in b"".join(iter(lambda: s.recv(65536), b"")):
                        return servers, ETCD_PORT + n
            except OSError:
                pass
        time.sleep(0.2)
    sys.exit("etcd has no leader")


def leader_port(first: int = QUORATE_PORT) -> int:
    for port in range(first, first + 3):
        if b"role:master" in ask(port, "INFO", "replication"):
            return port
    sys.exit("no leader")
