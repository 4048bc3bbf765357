"""Cluster clients and redis-cli with `cluster-enabled yes`, through a failover and a rebalance.

Each client is a program that keeps one client object. It reads lines `STEP VALUE`, and answers each with `= RESULT`: a number, or an error.

| step | result |
|---|---|
| write, read | for how many of 100 keys SET has succeeded, or GET has returned the value |
| dbsize, scan | the number of keys over all primaries |
| functions | loads a library on all primaries, and deletes it; how many of 10 calls in between have returned the value |
| flush | 1 after FLUSHALL on all primaries |
"""

import json
import os
import shutil
import subprocess
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.cluster import REPOSITORY, SLOW_ELECTIONS, eventually
from support.shards import call_whole, wait_for_primaries

HERE = Path(__file__).parent
# A step that takes longer hangs.
STEP_LIMIT_S = 120


class Program:
    def __init__(self, stack, name, argv, cluster):
        ports = json.dumps([node.port for node in cluster.nodes])
        old = {"PYTHONPATH": str(REPOSITORY / ".tools/redis-py-4.6")} if name == "redis-py 4.6" else {}
        self.name = name
        self.process = subprocess.Popen([*argv, ports], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=os.environ | old)
        stack.enter_context(self.process)
        stack.callback(self.process.kill)

    def run(self, step, value="-"):
        print(step, value, file=self.process.stdin, flush=True)
        hangs = threading.Timer(STEP_LIMIT_S, self.process.kill)
        hangs.start()
        try:
            # Libraries write their logs there, too.
            result = next((line[2:].strip() for line in self.process.stdout if line.startswith("= ")), None)
        finally:
            hangs.cancel()
        assert result is not None, f"{self.name} has ended in the step {step}, with the status {self.process.wait()}"
        return int(result) if result.isdigit() else result

    def retry(self, step, value, expected):
        results = []
        try:
            eventually(lambda: results.append(self.run(step, value)) or results[-1] == expected, step, timeout=90, interval=0.2)
        except AssertionError as error:
            raise AssertionError(f"{self.name}: {step} gives {results[-3:]}, not {expected}") from error


def programs(kind, request):
    python = [sys.executable, HERE / "python/cluster_mode.py"]
    if kind == "python":
        assert (REPOSITORY / ".tools/redis-py-4.6/redis").is_dir(), "run tools/install-tools"
        return {"redis-py": [*python, "redis-py"], "redis-py 4.6": [*python, "redis-py"], "glide": [*python, "glide"]}
    if kind == "node":
        return {name: ["node", request.getfixturevalue("node_packages") / "cluster_mode.js", name] for name in ("ioredis", "node-redis")}
    if kind == "php":
        if not shutil.which("phpredis"):
            pytest.skip("tools/install-tools fetches phpredis where apt-get is installed")
        return {"phpredis": ["phpredis", HERE / "php/cluster_mode.php"]}
    if kind == "go":
        return {"go-redis": [request.getfixturevalue("go_program"), "cluster"]}
    folder = request.getfixturevalue("rust_program").parent
    build = ["cargo", "build", "--quiet", "--locked", "--manifest-path", HERE / "rust-1.7/Cargo.toml", "--target-dir", folder.parent]
    subprocess.run(build, check=True, timeout=600)
    return {"redis 1.8": [folder / "cluster_mode"], "redis 1.7": [folder / "cluster_mode_1_7"]}


def check_all_steps(cluster, clients, value):
    for client in clients:
        # Redirects make a client read the slot map again. Some do so in the background.
        client.retry("write", value, 100)
        assert client.run("read", value) == 100, client.name
        client.retry("dbsize", value, 100)
        results = [client.run(step, value) for step in ("scan", "functions", "flush")]
        assert results == [100, 10, 1], client.name
        assert [call_whole(cluster.running[0], *line) for line in (["DBSIZE"], ["FUNCTION", "LIST"])] == [0, []], client.name


def check_redis_cli(cluster):
    def cli(action, *args):
        node = cluster.running[0]
        command = ["redis-cli", "--cluster", action, f"{node.host}:{node.port}", *args]
        return subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout

    call_whole(cluster.running[0], "MSET", *[word for n in range(100) for word in (f"key:{n}", n)])
    report = cli("check")
    assert "All nodes agree about slots configuration" in report and "All 16384 slots covered" in report, report
    assert f"100 keys in {len(cluster.running)} masters" in cli("info")
    sizes = [int(line.split()[-1]) for line in cli("call", "DBSIZE").splitlines() if line.startswith("127.0.0.1")]
    assert len(sizes) == len(cluster.running) and sum(sizes) == 100, sizes
    cli("call", "FLUSHALL")
    assert call_whole(cluster.running[0], "DBSIZE") == 0


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kinds", "logs"),
    [
        ("python node", "shared"),
        ("php", "shared"),
        ("rust", "shared"),
        ("go", "shared"),
        ("python node", "separate"),
    ],
)
def test_clients_count_each_key_once_through_a_failover_and_a_rebalance(make_cluster, request, kinds, logs):
    commands = {name: argv for kind in kinds.split() for name, argv in programs(kind, request).items()}
    cluster = make_cluster([*SLOW_ELECTIONS, "cluster-enabled=yes", "shards=4", f"shard-logs={logs}"]).start(3)
    wait_for_primaries(cluster, 3)
    with ExitStack() as stack:
        clients = [Program(stack, name, argv, cluster) for name, argv in commands.items()]
        check_all_steps(cluster, clients, "calm")
        check_redis_cli(cluster)

        assert clients[0].run("write", "before") == 100
        leader = cluster.leader()
        leader.kill()
        for client in clients:
            client.retry("read", "before", 100)
        wait_for_primaries(cluster, 2)
        check_all_steps(cluster, clients, "failed-over")

        leader.restart()
        # phpredis 5.3 crashes if MOVED names a node that it does not know.
        wait_for_primaries(cluster, 3)
        eventually(lambda: leader.call("QUORATE", "SHARDS", 7), "the rebalance starts")
        for client in clients:
            client.retry("write", "moving", 100)
        wait_for_primaries(cluster, 3, shards=7)
        check_all_steps(cluster, clients, "rebalanced")
        check_redis_cli(cluster)


@pytest.mark.extended
def test_the_rust_crate_reads_no_stale_data_without_cluster_mode(make_cluster, request):
    argv = programs("rust", request)["redis 1.7"]
    cluster = make_cluster([*SLOW_ELECTIONS, "shards=1"]).start(3)
    old = cluster.leader()
    with ExitStack() as stack:
        client = Program(stack, "redis 1.7", argv, cluster)
        assert client.run("write", "old") == 100
        assert b" flags=r " in old.call("CLIENT", "LIST"), "the crate sends READONLY to the primary"
        old.call("FAILOVER")
        with cluster.leader(not_=old).connect() as writer:
            for n in range(20):
                reads = int(old.info("stats")["quorate_reads"])
                writer.call("MSET", *[word for key in range(100) for word in (f"key:{key}", n)])
                assert client.run("read", n) == 100
                assert int(old.info("stats")["quorate_reads"]) >= reads + 100, "the former leader asks for a read index"
