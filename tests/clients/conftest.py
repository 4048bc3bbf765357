"""Applications, written with the libraries that people use, before and while the leader is killed.

An application is a program of its own, in python/, node/ or rust/. It is told the ports of the cluster in its last argument,
works for a while, and prints `calm`. From then on it goes on working until it reads `killed`, then for a while longer,
checks what it finds, prints figures as one line of JSON, and ends with 0. So the kill falls into its work, whatever the
speed of the machine.
"""

import fcntl
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from support.cluster import REPOSITORY, Cluster, eventually

HERE = Path(__file__).parent
# An application that takes longer hangs.
LIMIT_S = 120
# The exit status of install-go-redis on a machine that lacks what it needs.
CANNOT_INSTALL = 3


class Stage:
    """Three nodes, one of which is about to die."""

    def __init__(self, cluster, folder):
        self.cluster, self.folder = cluster, folder
        self.leader = cluster.leader()
        self.survivors = cluster.others(self.leader)

    def ports(self):
        """What an application is told: all ports, the leader's first, and those of the nodes that survive."""
        survivors = [node.port for node in self.survivors]
        return json.dumps({"nodes": [self.leader.port, *survivors], "survivors": survivors})

    def kill(self):
        """SIGKILL to the leader; returns when another one leads."""
        self.leader.kill()
        self.cluster.leader(not_=self.leader)

    def perform(self, *argv):
        """Runs an application, kills the leader in its middle, and returns its figures."""
        errors = self.folder / "errors.txt"
        since = time.monotonic()
        with errors.open("wb") as stderr:
            app = subprocess.Popen(
                [*map(str, argv), self.ports()], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr, cwd=HERE,
                env={**os.environ, "PYTHONUNBUFFERED": "1"}, start_new_session=True,
            )
            # With the workers and servers that it has started.
            end = partial(os.killpg, app.pid, signal.SIGKILL)
            hangs = threading.Timer(LIMIT_S, end)
            hangs.start()
            said = []
            try:
                said.append(app.stdout.readline().decode())
                if said[0] == "calm\n":
                    self.kill()
                    app.stdin.write(b"killed\n")
                    app.stdin.flush()
                said += app.stdout.read().decode().splitlines()
                code = app.wait()
            finally:
                hangs.cancel()
                with suppress(ProcessLookupError):
                    end()
                app.wait()
        assert code == 0, f"{argv} ended with {code}: {said}\n{errors.read_text()[-6000:]}"
        assert said[0] == "calm\n", said
        return {**json.loads(said[-1]), "seconds": round(time.monotonic() - since, 1)}


@pytest.fixture(scope="module")
def shared(request, tmp_path_factory):
    """One cluster for the applications of a file."""
    cluster = Cluster(tmp_path_factory.mktemp("clients"))
    try:
        yield cluster.start(3)
    finally:
        cluster.close()
    if not request.session.testsfailed:
        shutil.rmtree(cluster.folder)


@pytest.fixture
def stage(shared, show_logs_of, tmp_path):
    """The cluster, empty. After a test that has passed, all nodes are there again, and agree."""
    shared.nodes[0].call("FLUSHALL")
    show_logs_of(shared)
    stage = Stage(shared, tmp_path)
    yield stage
    for node in shared.nodes:
        if not node.alive:
            node.restart()
    shared.wait_voters(3)
    shared.wait_caught_up()
    # A node that is back is down for the others until they ask it again.
    eventually(lambda: all(node.info("replication")["quorate_failures_to_spare"] == "1" for node in shared.nodes), "nobody is missed")
    shared.assert_digests_equal()
    complaints = shared.complaints()
    assert not complaints, "\n".join(complaints)


@pytest.fixture
def python():
    """Runs a Python program with the packages of the tests."""
    return lambda name: [sys.executable, HERE / "python" / name]


@pytest.fixture(scope="session")
def rust_program():
    """The program in rust/, built."""
    folder = REPOSITORY / "target" / "clients"
    command = ["cargo", "build", "--quiet", "--locked", "--manifest-path", HERE / "rust" / "Cargo.toml", "--target-dir", folder]
    subprocess.run(command, check=True, timeout=600)
    return folder / "debug" / "quorate-clients"


@pytest.fixture(scope="session")
def go_program(tmp_path_factory):
    """The program in go/, checked and built. The first use installs go-redis and Go."""
    tools, installer = REPOSITORY / ".tools" / "go-redis", HERE / "install-go-redis"
    tools.mkdir(parents=True, exist_ok=True)
    program = tmp_path_factory.mktemp("go") / "go-redis"
    environment = os.environ | {
        "PATH": f"{tools}/go/bin:{os.environ['PATH']}",
        "GO111MODULE": "off",
        "GOPATH": str(tools / "gopath"),
        "GOCACHE": str(tools / "build-cache"),
        "CGO_ENABLED": "0",
        # Go writes its usage counters there.
        "XDG_CONFIG_HOME": str(tools / "config"),
    }
    run = partial(subprocess.run, cwd=HERE / "go", env=environment, timeout=900)
    # Each worker of pytest-xdist runs this fixture.
    with (tools / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        installed = run([installer], stderr=subprocess.PIPE, text=True)
        if installed.returncode == CANNOT_INSTALL and os.environ.get("REQUIRE_TOOLS") != "1":
            pytest.skip(f"tests/clients/install-go-redis: {installed.stderr.strip()}")
        assert installed.returncode == 0, installed.stderr
        unformatted = run(["gofmt", "-l", "."], stdout=subprocess.PIPE, text=True, check=True).stdout
        assert not unformatted, f"run gofmt on {unformatted}"
        run(["go", "vet", "."], check=True)
        run(["go", "build", "-o", program, "."], check=True)
    return program
