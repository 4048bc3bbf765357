#!/usr/bin/env python3
"""How the load of the busiest node falls as groups are added: 3 nodes with one log, and 6 and 9 nodes in groups of 3. Prints Markdown.

All nodes share this machine, so throughput cannot rise. The figure that carries over to separate machines is the CPU time of the busiest
node divided by the commands of all clients. Each node gets the same number of clients. Needs a release build.
"""

import argparse
import os
import time
from functools import partial
from pathlib import Path

from generator import Load, request
from load import Group, against, in_turn, row, table, waits
from sharded import Cluster, run_parts

SHARDS = 18
CLIENTS_PER_NODE = 20
PIPELINE = 16


def start(args: argparse.Namespace, nodes: int) -> Cluster:
    """A cluster in which each node is the advertised replica of the same number of shards."""
    os.environ["QUORATE_SHARD_PLACEMENT"] = "spread" if nodes > 3 else "everywhere"
    os.environ["QUORATE_SHARD_GROUPS"] = str(nodes // 3)
    return Cluster(args, nodes, SHARDS, logs="shared")


def cpu_seconds(cluster: Cluster) -> list[float]:
    """The CPU time of each node so far."""
    tasks = (Path(f"/proc/{process.pid}/task").iterdir() for process in cluster.servers.processes)
    return [sum(int((task / "schedstat").read_text().split()[0]) for task in each) / 1e9 for each in tasks]


def measure(cluster: Cluster, load: Load | None, seconds: float) -> list[float]:
    """Commands per second, and the busiest node's CPU microseconds per command. Without `load`, cluster clients send single commands."""
    group = Group(CLIENTS_PER_NODE * len(cluster.ports), cluster.pipelines("SET", 1, to_leaders=True))
    before, begun = cpu_seconds(cluster), time.monotonic()
    commands = load.run(seconds, *cluster.ports).requests if load else len(waits(seconds, 0, group)[0])
    busiest = max(now - then for now, then in zip(cpu_seconds(cluster), before, strict=True))
    return [commands / (time.monotonic() - begun), busiest * 1e6 / commands]


def groups(args: argparse.Namespace) -> None:
    clusters = {nodes: start(args, nodes) for nodes in (3, 6, 9)}
    table("`SET` of random keys:", ["clients", "nodes"], ["commands/s", "busiest node, CPU µs per command"])
    for name, zipf in (("cluster clients", None), ("plain pipelines", False), ("plain pipelines, Zipf keys", True)):
        loads = {n: None if zipf is None else Load(request("SET"), CLIENTS_PER_NODE * n, PIPELINE, zipf=zipf) for n in clusters}
        found = in_turn(args.rounds, {n: partial(measure, cluster, loads[n], args.seconds) for n, cluster in clusters.items()})
        for nodes, figures in found.items():
            row(name, nodes, *against(figures, found[3]))


if __name__ == "__main__":
    run_parts(argparse.ArgumentParser(description=__doc__), {"groups": groups}, "groups", 2)
