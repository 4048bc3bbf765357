#!/usr/bin/env python3
"""What several shards (`--shards`) cost: three nodes with one core each. Medians, and their ratios within this run, as Markdown.

    shared        4 shards in one log (the default) against 1 shard; the next four parts have a log for each shard
    transactions  one over two shards against one within a shard
    pipelines     16 random keys at once, with 1 and 4 shards, from plain clients and from cluster clients
    leaders       cluster clients on 3 shards, one for each node, against one log
    held          what others wait while transactions hold keys
    idle          CPU time and packets of 1 and of 100 shards that nobody asks anything (needs `ss`)

Needs a release build, and about three minutes. For one node with several cores see cores.py.
"""

import argparse
import itertools
import random
import re
import subprocess
import time
from collections.abc import Callable, Sequence
from functools import partial

from lib.generator import Load, fill, request
from lib.load import Group, Request, against, drive, encode, in_turn, row, table
from lib.servers import ask, cpu_time
from lib.sharded import REQUESTS, VALUE, Cluster, run_parts

CLIENTS = 50
PIPELINE = 16
HOT_KEYS = 16
TIMES = ["p50 ms", "p99 ms"]


def pairs(cluster: Cluster, firsts: Sequence[str], seconds: Sequence[str]) -> list[Request]:
    """Transactions that set one of the first keys and one of the second."""
    steps = (b"".join(encode("SET", random.choice(keys), VALUE) for keys in (firsts, seconds)) for _ in range(REQUESTS))
    return [Request({cluster.port: encode("MULTI") + two + encode("EXEC")}, 6) for two in steps]


def at_leader(cluster: Cluster, load: Load, seconds: float) -> list[float]:
    """Requests per second, and the CPU microseconds of all nodes per request."""
    result, used = load.run_with_cpu(seconds, [cluster.servers], cluster.raft_leader())
    cluster.servers.wait_until_idle()
    return [result.rps, used.total / result.requests]


def shared(args: argparse.Namespace) -> None:
    clusters = {shards: Cluster(args, 3, shards, logs="shared") for shards in (1, 4)}
    for cluster in clusters.values():
        fill(cluster.raft_leader())
    write = request("SET")
    loads = {
        "`SET`": Load(write, CLIENTS, PIPELINE),
        "`GET`": Load(request("GET"), CLIENTS, PIPELINE),
        "`SET`, Zipf keys": Load(write, CLIENTS, PIPELINE, zipf=True),
        "`MULTI` with two `SET` of random keys": Load(["MULTI", ";", *write, ";", *write, ";", "EXEC"], CLIENTS),
    }
    table(f"One log, {CLIENTS} clients of the Raft leader:", ["request", "pipeline", "shards"], ["requests/s", "CPU µs per request"])
    for name, load in loads.items():
        found = in_turn(args.rounds, {shards: partial(at_leader, cluster, load, args.seconds) for shards, cluster in clusters.items()})
        for shards, figures in found.items():
            row(name, load.pipeline, shards, *against(figures, found[1]))


def transactions(args: argparse.Namespace) -> None:
    cluster = Cluster(args, 3, 2)
    a, b = cluster.keys
    # Both kinds keep both shards busy.
    kinds = {"one shard": pairs(cluster, a, a) + pairs(cluster, b, b), "two shards": pairs(cluster, a, b) + pairs(cluster, b, a)}
    table("MULTI, two SETs of random keys, EXEC; 2 shards:", ["clients", "keys in"], ["transactions/s", *TIMES])
    for clients in (1, CLIENTS):
        found = in_turn(args.rounds, {kind: partial(drive, args.seconds, Group(clients, some)) for kind, some in kinds.items()})
        for kind, figures in found.items():
            row(clients, kind, *against(figures, found["one shard"]))


def pipelines(args: argparse.Namespace) -> None:
    one, four, by_slot = Cluster(args, 3, 1), Cluster(args, 3, 4), Cluster(args, 3, 4)
    for cluster in (one, four, by_slot):
        cluster.fill()
    for port in by_slot.ports:
        ask(port, "CONFIG", "SET", "pipeline-order", "slot")
    kinds = {(1, "either", "all"): (one, True)}
    for order, cluster in (("all", four), ("slot", by_slot)):
        kinds |= {(4, "plain", order): (cluster, False), (4, "cluster", order): (cluster, True)}
    title = f"Pipelines of {PIPELINE} random keys, {CLIENTS} clients. A plain client sends all to one node, a cluster client each key to its leader:"
    table(title, ["command", "shards", "client", "`pipeline-order`"], ["commands/s", *TIMES])
    for name in ("SET", "GET"):
        groups = {kind: Group(CLIENTS, cluster.pipelines(name, PIPELINE, divides)) for kind, (cluster, divides) in kinds.items()}
        found = in_turn(args.rounds, {kind: partial(drive, args.seconds, group) for kind, group in groups.items()})
        found = {kind: [rate * PIPELINE, *times] for kind, (rate, *times) in found.items()}
        for kind, figures in found.items():
            row(f"`{name}`", *kind, *against(figures, found[1, "either", "all"]))


def whole_pipelines(cluster: Cluster, name: str) -> list[Request]:
    """Pipelines whose keys are all in one shard, as from a client that fills a pipeline for each node."""
    more, lines = ([VALUE], 1) if name == "SET" else ([], 2)
    requests = []
    for shard in random.choices(range(len(cluster.keys)), k=REQUESTS):
        commands = b"".join(encode(name, key, *more) for key in random.choices(cluster.keys[shard], k=PIPELINE))
        requests.append(Request({cluster.leaders[shard]: commands}, PIPELINE * lines))
    return requests


def leaders(args: argparse.Namespace) -> None:
    """Each node serves one shard, so a cluster client sends each connection the keys of one log."""
    clusters = {(shards, logs): Cluster(args, 3, shards, logs=logs) for shards, logs in ((1, "shared"), (3, "shared"), (3, "separate"))}
    for cluster in clusters.values():
        cluster.fill()
    loads: dict[str, Callable[[Cluster, str], list[Request]]] = {
        "for each node": whole_pipelines,
        "divided among the nodes": lambda cluster, name: cluster.pipelines(name, PIPELINE, to_leaders=True),
    }
    table(f"{CLIENTS} cluster clients:", ["command", f"{PIPELINE} keys", "shards", "logs"], ["commands/s", *TIMES])
    for name, (how, load) in itertools.product(("SET", "GET"), loads.items()):
        found = in_turn(args.rounds, {kind: partial(drive, args.seconds, Group(CLIENTS, load(cluster, name))) for kind, cluster in clusters.items()})
        found = {kind: [rate * PIPELINE, *times] for kind, (rate, *times) in found.items()}
        for kind, figures in found.items():
            row(f"`{name}`", how, *kind, *against(figures, found[1, "shared"]))


def held(args: argparse.Namespace) -> None:
    cluster = Cluster(args, 3, 2)
    cluster.fill()
    a, b = (keys[: HOT_KEYS // 2] for keys in cluster.keys)
    free = [key for keys in cluster.keys for key in keys[HOT_KEYS:REQUESTS]]
    within, across = Group(4, pairs(cluster, a, a) + pairs(cluster, b, b)), Group(4, pairs(cluster, a, b) + pairs(cluster, b, a))
    kinds = {"nothing": (free, within), "other keys": (free, across), "the same keys": (a + b, across)}
    title = f"10 clients, while 4 others run transactions on {HOT_KEYS} keys: within a shard, which holds nothing, or over two:"
    table(title, ["command", "transactions hold"], ["commands/s", *TIMES])
    for name, more, lines in (("SET", [VALUE], 1), ("GET", [], 2)):
        cells = {
            kind: partial(drive, args.seconds, Group(10, [Request({cluster.port: encode(name, key, *more)}, lines) for key in keys]), beside)
            for kind, (keys, beside) in kinds.items()
        }
        found = in_turn(args.rounds, cells)
        for kind, figures in found.items():
            row(f"`{name}`", kind, *against(figures, found["nothing"]))


def sent(cluster: Cluster) -> list[int]:
    """Packets and bytes that the sockets of its nodes have sent."""
    lines = subprocess.run(["ss", "-tinpOH"], capture_output=True, text=True, check=True).stdout.splitlines()
    own = " ".join(line for line in lines if any(f"pid={process.pid}," in line for process in cluster.servers.processes))
    return [sum(map(int, re.findall(rf"\b{name}:(\d+)", own))) for name in ("segs_out", "bytes_sent")]


def at_rest(cluster: Cluster, seconds: float) -> list[float]:
    """Percent of a CPU, packets and kilobytes a second."""
    before, spent, begun = sent(cluster), cpu_time(cluster.servers), time.monotonic()
    time.sleep(seconds)
    packets, size = (now - then for now, then in zip(sent(cluster), before, strict=True))
    used = cpu_time(cluster.servers).since(spent).total
    return [amount / (time.monotonic() - begun) for amount in (used / 1e4, packets, size / 1000)]


def idle(args: argparse.Namespace) -> None:
    table("Three idle nodes together:", ["shards", "logs"], ["% of a CPU", "packets/s", "kB/s"])
    found: dict[tuple[int, str], list[float]] = {}
    # One after the other: a CPU that another cluster keeps awake is quicker.
    for kind in ((1, "shared"), (args.idle_shards, "shared"), (args.idle_shards, "separate")):
        cluster = Cluster(args, 3, kind[0], logs=kind[1])
        time.sleep(2)
        found |= in_turn(args.rounds, {kind: partial(at_rest, cluster, args.seconds)})
        row(*kind, *against(found[kind], found[1, "shared"]))
        cluster.servers.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--idle-shards", type=int, default=100)
    parts = {"shared": shared, "transactions": transactions, "pipelines": pipelines, "leaders": leaders, "held": held, "idle": idle}
    run_parts(parser, parts, ",".join(parts), 1.5)


if __name__ == "__main__":
    main()
