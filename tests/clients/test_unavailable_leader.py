"""Sentinel and cluster clients leave a leader that is cut off or stopped, although it closes no socket by exiting (R199)."""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from support.bus_relay import BusRelay
from support.shards import wait_for_primaries
from test_cluster_mode_clients import HERE, Program, programs

TIMING = ["heartbeat-interval=100", "election-timeout-min=500", "election-timeout-max=700", "write-timeout=3000"]
MODES = {
    "sentinel": ["shards=1"],
    "cluster": ["shards=1"],
    "shared": ["cluster-enabled=yes", "shards=3", "shard-logs=shared"],
    "separate": ["cluster-enabled=yes", "shards=3", "shard-logs=separate"],
}
CLIENTS = [*((mode, "python node") for mode in MODES), ("shared", "php"), ("shared", "rust")]
CASES = [
    pytest.param(fault, mode, kinds, marks=[] if (fault, mode) == ("partition", "sentinel") else pytest.mark.extended)
    for fault in ("partition", "sigstop")
    for mode, kinds in CLIENTS
]


def commands_of(mode, kinds, request):
    if mode != "sentinel":
        return {name: argv for kind in kinds.split() for name, argv in programs(kind, request).items()}
    script = request.getfixturevalue("node_packages") / "cluster_mode.js"
    of_node = {name: ["node", script, f"{name} sentinel"] for name in ("ioredis", "node-redis")}
    return {"redis-py": [sys.executable, HERE / "python/cluster_mode.py", "redis-py sentinel"], **of_node}


@pytest.mark.parametrize(("fault", "mode", "kinds"), CASES)
def test_connected_and_new_clients_find_the_majority(make_cluster, request, fault, mode, kinds):
    commands, cluster = commands_of(mode, kinds, request), make_cluster([*TIMING, *MODES[mode]])
    if (fault, mode) == ("partition", "cluster"):
        # It needs MOVED to leave a node that accepts connections.
        del commands["node-redis"]
    if mode == "cluster":
        del commands["redis-py 4.6"]
    with closing(BusRelay(cluster)) as relay, ExitStack() as stack:

        def start_clients(label):
            clients = [Program(stack, name, argv, cluster) for name, argv in commands.items()]
            for client in clients:
                client.name += f" ({label})"
            return clients

        def all_succeed(clients, step, value):
            with ThreadPoolExecutor(len(clients)) as pool:
                results = [pool.submit(client.retry, step, value, 100) for client in clients]
            failures = [str(result.exception()) for result in results if result.exception()]
            assert not failures, "\n".join(failures)

        relay.start(3)
        if "cluster-enabled=yes" in MODES[mode]:
            wait_for_primaries(cluster, 3)
        connected = start_clients("connected")
        all_succeed(connected, "write", "before")
        old = cluster.leader()
        if fault == "partition":
            relay.isolated = old.number
        else:
            old.stop()
            # valkey-glide keeps sending to a silent node, so the application must replace the client.
            connected = [client for client in connected if not client.name.startswith("glide")]
        cluster.leader(among=cluster.others(old))
        all_succeed(connected, "write", "after")
        # A new client that asks the nodes in order begins with the old leader.
        cluster.nodes.sort(key=lambda node: node is not old)
        all_succeed(start_clients("new"), "read", "after")
