"""The example hosts of the manual, simulated on the loopback interface without root.

Host N has the address 127.X.Y.N, so the printed ports stay as they are, and its own directory in place of `/`. All hosts share one working
directory. The scripts in shims/ come first on PATH.

| printed | becomes |
|---|---|
| `10.0.0.N`, `dbN`, `dbN.example` | the address of host N |
| `10.1.0.N` | a second address of host N |
| `127.0.0.1`, `localhost`, `0.0.0.0`, a default address | the address of the host that executes the command |
| `/var/…`, `/etc/…`, `/tmp/…` | a path in the directory of that host |
| `/backups`, `/mnt/…` | a path that all hosts share |
"""

import contextlib
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import time
import uuid
from pathlib import Path

from support.cluster import PATIENCE, Cluster, Node, binary, is_free

SHIMS = Path(__file__).parent / "shims"
COMMAND_TIMEOUT = 4 * PATIENCE
DATA_DIRECTORY = "/var/lib/quorate"
CONFIGURATION = "/etc/quorate/quorate.toml"
ENVIRONMENT = "/etc/quorate/environment"
# A socket on this port reserves a loopback network for one test.
RESERVATION_PORT = 7000
CLIENT_PORTS = (6379, 6380, 7001, 7002, 7003, 7009)

EXAMPLE = re.compile(
    r"\b10\.(?P<network>[01])\.0\.(?P<number>\d+)\b|\bdb(?P<name>[1-9])(?:\.example(?:\.com)?)?\b|(?P<local>\b(?:127\.0\.0\.1|localhost|0\.0\.0\.0)\b)"
    r"|(?<![\w./])(?:(?P<own>/(?:var|etc|tmp)/)|(?P<shared>/(?:backups|mnt)\b))"
)
TARGET = re.compile(r"\b(\d+\.\d+\.\d+\.\d+)|(?:redis-cli.* -h |\b(?:https?|rediss?)://(?:\S*@)?)([\w.-]+)|(?<![\w$.-])([\w.-]+):(?:63\d\d|700\d)\b")
ABSOLUTE_PATH = re.compile(r"(?:^|[\s=>'\"])(/\w[^\s'\"]*)")


class Server(Node):
    """A node or a proxy that a shell command starts."""

    def __init__(self, hosts: "Hosts", on: int, line: str, address: tuple[str, int]) -> None:
        number = len(hosts.cluster.nodes) + 1
        super().__init__(number, *address, hosts.cluster.folder / f"server{number}", [])
        self.hosts, self.on, self.line = hosts, on, line

    def launch(self) -> "Server":
        """Starts the process, and does not wait."""
        assert not self.alive, f"{self} runs already"
        name = uuid.uuid4().hex
        self.notifications = self.hosts.resources.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        self.notifications.bind(f"\0{name}")
        self.notifications.settimeout(0.05)
        self.dies_with: int | None = None
        environment = self.hosts.environment_of(self.on) | {"NOTIFY_SOCKET": f"@{name}"}
        with self.log_path.open("a") as log:
            print(f"--- {self.line}", file=log, flush=True)
            line = ["bash", "-c", f"exec {self.line}"]
            self.process = subprocess.Popen(line, cwd=self.hosts.home, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        return self

    def becomes_ready(self) -> bool:
        """Waits for the notification that systemd waits for. False if the process exits instead."""
        deadline = time.monotonic() + COMMAND_TIMEOUT
        while self.alive:
            assert time.monotonic() < deadline, f"{self} does not become ready"
            with contextlib.suppress(TimeoutError):
                if self.notifications.recv(100) == b"READY=1":
                    return True
        return False

    def wait_ready(self) -> "Server":
        assert self.becomes_ready(), f"{self} has exited:\n{self.log()[-2000:]}"
        self.wait_users_saved(self.hosts.path(DATA_DIRECTORY, self.on))
        return self

    def wait_exit(self) -> int:
        """Waits for an exit that the scenario expects, and returns its status."""
        assert self.process is not None
        status: int = self.process.wait(COMMAND_TIMEOUT)
        self.dies_with = status
        return status


class Hosts:
    """See the module. `cluster` collects the processes, so that the fixture stops them and shows their logs."""

    def __init__(self, cluster: Cluster, shards: int) -> None:
        self.cluster = cluster
        self.resources = contextlib.ExitStack()
        self.network = self._reserve_network()
        self.root = Path(cluster.folder) / "hosts"
        self.home = self.root / "home"
        self.home.mkdir(parents=True)
        self.services: dict[int, Server] = {}
        self._own_shims = Path(cluster.folder) / "shims"
        self._own_shims.mkdir()
        self.environment = {
            "PATH": f"{self._own_shims}:{SHIMS}:{os.environ['PATH']}",
            "HOME": str(self.home),
            "USER": str(os.getuid()),
            "RUNBOOK_NETWORK": self.network,
            "RUNBOOK_HOSTS": str(self.root),
            "RUNBOOK_QUORATE": os.path.abspath(binary()),
            "RUNBOOK_REDIS_CLI": shutil.which("redis-cli") or "redis-cli is not installed",
        }
        self.configure(f"shards={shards}", "segment-size=1mb", *cluster.settings)

    def _reserve_network(self) -> str:
        reservation = self.resources.enter_context(socket.socket())
        for _ in range(100):
            network = f"127.{random.randrange(64, 255)}.{random.randrange(256)}"
            with contextlib.suppress(OSError):
                reservation.bind((f"{network}.254", RESERVATION_PORT))
                break
        else:
            raise AssertionError(f"another process listens on port {RESERVATION_PORT} of all addresses")
        for port in CLIENT_PORTS:
            assert is_free(port, f"{network}.1"), f"another server listens on port {port} of all addresses, and would receive the commands"
        return network

    def configure(self, *settings: str) -> None:
        """Sets parameters (NAME=VALUE) of all nodes that start from now on."""
        for name, _, value in (setting.partition("=") for setting in settings):
            self.environment["QUORATE_" + name.upper().replace("-", "_")] = value

    def add_shim(self, name: str, script: str) -> None:
        """Puts a shell script on PATH."""
        (self._own_shims / name).write_text(f"#!/bin/bash\nset -e\n{script}\n")
        (self._own_shims / name).chmod(0o755)

    def environment_of(self, on: int) -> dict[str, str]:
        return self.environment | {"RUNBOOK_HOST": str(on), "TMPDIR": str(self.path("/tmp/", on))}

    def translate(self, printed: str, on: int) -> str:
        """Replaces the example addresses and paths, as seen from host `on`."""
        for directory in ("tmp", "var/lib", "etc/quorate"):
            (self.root / str(on) / directory).mkdir(parents=True, exist_ok=True)

        def replacement(found: re.Match[str]) -> str:
            if found["own"] or found["shared"]:
                return f"{self.root}/{on if found['own'] else 'shared'}{found[0]}"
            number = 100 * int(found["network"]) + int(found["number"]) if found["number"] else found["name"] or on
            return f"{self.network}.{number}"

        return EXAMPLE.sub(replacement, printed)

    def path(self, printed: str, on: int = 1) -> Path:
        """Where a printed path is."""
        return self.home / self.translate(printed, on)

    def _confine(self, printed: str, on: int) -> str:
        """Translates a command, and refuses it if an address or a path outside the test remains."""
        line = self.translate(printed, on)
        code = re.sub(r"\s#.*", "", line)
        foreign = [host for found in TARGET.findall(code) if not (host := "".join(found)).startswith(f"{self.network}.")]
        foreign += [path for path in ABSOLUTE_PATH.findall(code) if not path.startswith((str(self.cluster.folder.parent), "/dev/null", "/dev/std"))]
        assert not foreign, f"no mapping for {foreign} in: {printed}"
        return line

    def launch(self, printed: str, on: int) -> Server:
        """Starts a command that does not exit by itself, such as `quorate server`, in the background."""
        line = self._confine(printed, on)
        listen = re.search(r"--listen[ =]([\d.]+):(\d+)", line)
        server = Server(self, on, line, (listen[1], int(listen[2])) if listen else (f"{self.network}.{on}", 6379))
        self.cluster.nodes.append(server)
        return server.launch()

    def execute(self, printed: str, on: int) -> tuple[int, str]:
        """Executes a command, and returns its exit status and output. Variables that it sets are exported to later commands."""
        terminal, variables = self.root / "terminal", self.root / "variables"
        script = f'set -a -o pipefail\n{self._confine(printed, on)}\nset -- $?; env -0 > "{variables}"; exit $1'
        ours, theirs = socket.socketpair()
        given = self.environment_of(on) | {"RUNBOOK_TERMINAL": str(terminal), "RUNBOOK_SERVICES": str(theirs.fileno())}
        variables.write_text("")
        with ours, terminal.open("w") as out:
            with theirs:
                shell = subprocess.Popen(
                    ["bash", "-c", script], cwd=self.home, env=given, stdin=subprocess.DEVNULL, stdout=out, stderr=out,
                    pass_fds=[theirs.fileno()], start_new_session=True,
                )
            try:
                ours.settimeout(COMMAND_TIMEOUT)
                # The shim of systemctl sends requests. The socket closes when the command has ended.
                for request in ours.makefile():
                    host, *words = request.split()
                    ours.sendall(f"{self._systemctl(int(host), words)}\n".encode())
                status = shell.wait(COMMAND_TIMEOUT)
            except TimeoutError:
                raise AssertionError(f"does not end: {printed}\n{terminal.read_text(errors='replace')}") from None
            finally:
                if shell.poll() is None:
                    os.killpg(shell.pid, signal.SIGKILL)
                    shell.wait()
        pairs = (pair.partition("=") for pair in variables.read_text().split("\0") if pair)
        self.environment |= {name: value for name, _, value in pairs if given.get(name) != value and name not in ("_", "SHLVL")}
        return status, terminal.read_text(errors="replace")

    def install(self, on: int, *settings: str) -> None:
        """Writes the configuration file that the service of a host reads."""
        pairs = (setting.partition("=") for setting in (f"bind=10.0.0.{on}", f"dir={DATA_DIRECTORY}", *settings))
        self.path(CONFIGURATION, on).write_text(self.translate("".join(f'{name} = "{value}"\n' for name, _, value in pairs), on))
        self.path(ENVIRONMENT, on).touch()

    def start_service(self, on: int, options: str = "") -> Server:
        """Starts the node of a host as its systemd unit does, and does not wait. Nothing restarts it when it exits."""
        variables = " ".join(self.path(ENVIRONMENT, on).read_text().split())
        line = f"env {variables} {self.translate(f'quorate server --config {CONFIGURATION} {options}', on)}"
        if on not in self.services:
            self.services[on] = Server(self, on, line, (f"{self.network}.{on}", 6379))
            self.cluster.nodes.append(self.services[on])
        self.services[on].line = line
        return self.services[on].launch()

    def _systemctl(self, on: int, words: list[str]) -> str:
        """Returns an error message, or an empty string."""
        blocks = "--no-block" not in words
        words = [word for word in words if word != "--no-block"]
        if words not in (["start", "quorate"], ["stop", "quorate"], ["restart", "quorate"]):
            return f"the shim does not support {words}"
        is_active = on in self.services and self.services[on].alive
        if words[0] != "start" and is_active:
            self.services[on].terminate()
        if words[0] == "restart" or words[0] == "start" and not is_active:
            service = self.start_service(on)
            return "" if not blocks or service.becomes_ready() else "the node has exited"
        return ""

    def reset(self, panics_expected: bool = False) -> None:
        """Stops all processes and deletes all files, for a page that describes several situations."""
        complaints = [text for text in self.cluster.complaints() if not (panics_expected and "panicked at" in text)]
        assert not complaints, "\n".join(complaints)
        self.cluster.close()
        self.cluster.nodes.clear()
        self.services.clear()
        shutil.rmtree(self.root)
        for log in Path(self.cluster.folder).glob("server*.txt"):
            log.unlink()
        self.home.mkdir(parents=True)
