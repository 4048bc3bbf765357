"""What a migration needs to know of an application, and how the tests run installed programs."""

import contextlib
import os
import signal
import subprocess
import sysconfig
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, ClassVar

from support.cluster import REPOSITORY, eventually

INSTALLED = REPOSITORY / ".tools" / "applications"
DEBIAN = INSTALLED / "debian"
TRIPLET = sysconfig.get_config_var("MULTIARCH")
DEBIAN_LIBRARIES = DEBIAN / "usr/lib" / TRIPLET
# A program that takes longer hangs.
LIMIT_S = 120

Word = str | int | Path


class Installation:
    """Installed programs, with a directory for their configuration, data and log."""

    programs: ClassVar[tuple[Path, ...]]

    def __init__(self, folder: Path) -> None:
        missing = [str(program) for program in self.programs if not program.exists()]
        assert not missing, f"not installed: {', '.join(missing)}. Run `tools/install-tools applications`"

        folder.mkdir()
        self.folder = folder
        self.log_path = folder / "log"
        self.daemons: list[subprocess.Popen[bytes]] = []
        # Nothing else is inherited: a variable such as http_proxy would send requests to another host.
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),
            "LANG": "C.UTF-8",
            "LD_LIBRARY_PATH": f"{DEBIAN_LIBRARIES}:{DEBIAN / 'lib' / TRIPLET}",
        }

    def stop(self) -> None:
        """Ends the daemons with their children. SIGKILL lets none of them save data on its way out."""
        while self.daemons:
            daemon = self.daemons.pop()
            with contextlib.suppress(ProcessLookupError):
                os.killpg(daemon.pid, signal.SIGKILL)
            daemon.wait()

    def launch(self, *words: Word, is_ready: Callable[[], object]) -> None:
        """Starts a daemon, and waits until it is ready."""
        argv = [str(word) for word in words]
        with self.log_path.open("ab") as log:
            daemon = subprocess.Popen(
                argv, cwd=self.folder, env=self.environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
        self.daemons.append(daemon)

        eventually(lambda: daemon.poll() is not None or is_ready(), f"{argv[0]} is ready", LIMIT_S)
        assert daemon.poll() is None, f"{argv} ended with {daemon.returncode}"

    def run(self, *words: Word, stdin: str = "") -> str:
        """Runs a command that must succeed, and returns its standard output."""
        argv = [str(word) for word in words]
        done = subprocess.run(argv, cwd=self.folder, env=self.environment, input=stdin, capture_output=True, text=True, timeout=LIMIT_S, check=False)
        with self.log_path.open("a") as log:
            log.write(done.stderr)

        assert done.returncode == 0, f"{argv} ended with {done.returncode}:\n{done.stdout[-2000:]}\n{done.stderr[-2000:]}"
        return done.stdout

    def configure(self, name: str, text: str) -> Path:
        path = self.folder / name
        path.write_text(text)
        return path

    def log(self) -> str:
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""


class RealApplication(Installation, ABC):
    """An application that keeps its data in Redis. Its configuration is the same for every server, except the port."""

    @abstractmethod
    def start(self, database_port: int) -> None:
        """Configures the application for the server on this port of 127.0.0.1, and returns when the application is ready."""

    @abstractmethod
    def write(self, batch: int) -> None:
        """Uses the application. The batches are numbered from 0, and each changes what `report` returns."""

    @abstractmethod
    def report(self) -> dict[str, Any]:
        """What the application's own commands say about its data, without timestamps and random IDs."""

    def check_background_work(self, report: dict[str, Any]) -> None:
        """Waits for periodic work, and checks it against the report. It is slow, so it runs only once: on Quorate, after the failover."""

    @contextlib.contextmanager
    def running_on(self, database_port: int) -> Iterator[None]:
        try:
            self.start(database_port)
            yield
        finally:
            self.stop()


def http(port: int, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> tuple[int, bytes]:
    """One request to 127.0.0.1. It follows no redirect, and uses no proxy."""
    with contextlib.closing(HTTPConnection("127.0.0.1", port, timeout=LIMIT_S)) as connection:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.read()
