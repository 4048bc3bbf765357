"""Runs the applications of `programs/` with the installed packages, and reports what their jobs have done."""

import functools
import json
import os
import select
import shutil
import subprocess
import sys
import uuid
from pathlib import Path
from typing import Any

from support.cluster import PATIENCE, Node, eventually
from support.resp_client import as_map

MODULES = {"sync": "sync_app", "asyncio": "asyncio_app", "node": "node_app.mjs"}
CLIENTS = list(MODULES)


class ClientError(Exception):
    """An error that a package has raised in the producer."""


def worker_command(client: str, installation: Path) -> list[str]:
    return [str(installation / "node_modules/.bin/quorate-worker")] if client == "node" else [sys.executable, "-m", "quorate", "worker"]


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


class Deployment:
    """The workers and the producer of one test. Their keys have a unique prefix, so tests can share a node."""

    def __init__(self, installation: Path, directory: Path, node: Node, client: str = "sync", prefix: str = "") -> None:
        shutil.copytree(Path(__file__).parent / "programs", installation, dirs_exist_ok=True)
        self.node, self.client = node, client
        self.prefix = prefix or f"{uuid.uuid4().hex[:8]}:"
        self.work, self.other = f"{self.prefix}work", f"{self.prefix}other"
        self._installation, self._directory = installation, directory
        self._processes: list[subprocess.Popen[bytes]] = []
        self.connect_to(f"{node.host}:{node.port}")

    def close(self) -> None:
        for process in self._processes:
            with process:
                process.kill()
        # pytest shows this if the test has failed.
        print(self.log()[-6000:])

    # Processes.

    def connect_to(self, *addresses: str, **options: Any) -> None:
        """Sets the arguments of `connect` for the processes that start later."""
        self._connection = {"APP_NODES": " ".join(addresses), "APP_OPTIONS": json.dumps(options)}

    def worker(self, *flags: object, client: str | None = None, process_group: int | None = None) -> subprocess.Popen[bytes]:
        client = client or self.client
        return self._start([*worker_command(client, self._installation), MODULES[client], *map(str, flags)], process_group)

    def call(self, target: str, method: str, *arguments: Any, **options: Any) -> Any:
        """Calls a method in the producer: see programs/producer.py."""
        self.send(target, method, *arguments, **options)
        return self.receive()

    def send(self, target: str, method: str, *arguments: Any, **options: Any) -> None:
        self.producer.stdin.write(json.dumps([target, method, arguments, options]).encode() + b"\n")
        self.producer.stdin.flush()

    def receive(self) -> Any:
        assert select.select([self.producer.stdout], [], [], PATIENCE)[0], "the producer has not replied"
        reply = json.loads(self.producer.stdout.readline())
        if "error" in reply:
            raise ClientError(reply["error"])
        return reply["value"]

    @functools.cached_property
    def producer(self) -> Any:
        return self._start(["node", "producer.mjs"] if self.client == "node" else [sys.executable, "producer.py", MODULES[self.client]])

    def _start(self, command: list[str], process_group: int | None = None) -> subprocess.Popen[bytes]:
        settings = {"PYTHONPATH": str(self._installation / "site"), "APP_PREFIX": self.prefix, "APP_DIRECTORY": str(self._directory)}
        with (self._directory / "log").open("ab") as log:
            process = subprocess.Popen(
                command, cwd=self._installation, env=os.environ | settings | self._connection,
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, process_group=process_group,
            )
        self._processes.append(process)
        return process

    # Files, which do not depend on the database.

    def log(self) -> str:
        return self._read("log")

    def events(self, event: str = "started") -> list[dict[str, Any]]:
        return [json.loads(line) for line in self._read(event).split("\n")[:-1]]

    def runs(self) -> list[str]:
        """The job ID of each handler call."""
        return [event["id"] for event in self.events()]

    def run_count(self) -> int:
        return self._read("started").count("\n")

    def wait_event(self, job_id: str, event: str = "started") -> Any:
        return eventually(lambda: [each for each in self.events(event) if each["id"] == job_id], f"the handler of {job_id} is {event}")[0]

    def open_barrier(self, name: str) -> None:
        """Lets the handlers return whose jobs have this `barrier`."""
        (self._directory / name).touch()

    def _read(self, name: str) -> str:
        path = self._directory / name
        return path.read_text() if path.exists() else ""

    # The database, without the packages.

    def add(self, job_id: str, task: str = "count", tries: int = 1, **data: Any) -> None:
        self.add_all({job_id: data}, task, tries)

    def add_all(self, jobs: dict[str, Any], task: str = "count", tries: int = 1) -> None:
        with self.node.connect(PATIENCE) as connection:
            replies = connection.pipeline([["QADD", self.work, json.dumps(data), "ID", name, "TASK", task, "TRIES", tries] for name, data in jobs.items()])
        assert replies == [name.encode() for name in jobs]

    def job(self, job_id: str, queue: str | None = None) -> Any:
        return as_map(self.node.call("QINFO", queue or self.work, "ID", job_id) or [])

    def finished(self, job_id: str, state: str = "done") -> Any:
        """Waits until a job is finished, and checks its state."""
        eventually(lambda: self.job(job_id).get("state") in ("done", "dead"), f"job {job_id} is finished")
        job = self.job(job_id)
        assert job["state"] == state, job
        return job

    def jobs(self, state: str) -> list[Any]:
        return [as_map(job) for job in self.node.call("QINFO", self.work, "LIST", state, 0, "COUNT", 100)[1]]

    def unfinished(self) -> int:
        counts = as_map(self.node.call("QINFO", self.work))
        return sum(counts[state] for state in ("waiting", "delayed", "taken"))

    def commits(self) -> dict[str, int]:
        """How often the transaction of each job has taken effect."""
        return {job_id: int(count) for job_id, count in as_map(self.node.call("HGETALL", f"{self.prefix}commits")).items()}
