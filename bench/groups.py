#!/usr/bin/env python3
"""How the load of the busiest node falls as groups are added: 3 nodes with one log, and 6 and 9 nodes in groups of 3. Prints Markdown.

All nodes share this machine, so throughput cannot rise. The figure that carries over to separate machines is the CPU time of the busiest
node divided by the commands of all clients. Each node gets the same number of clients. Needs a release build.
"""

import argparse
import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from pathlib import Path

from lib.generator import KEY_COUNT, NUMBER, Load, request
from lib.load import against, in_turn, row, table
from lib.sharded import Cluster, run_parts

SHARDS = 18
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


def own_keys(cluster: Cluster, port: int) -> str:
    """A key pattern with a hash tag, for a shard that this node is the advertised replica of."""
    return next(f"{{{tag}}}:{NUMBER}" for tag in count() if cluster.leaders[cluster.shard_of(str(tag))] == port)


def cluster_clients(cluster: Cluster, args: argparse.Namespace) -> int:
    """Sends single commands, each to the node that serves its key. Returns their number."""

    def run(port: int) -> int:
        name, _, value = request("SET")
        return Load([name, own_keys(cluster, port), value], args.clients, keys=KEY_COUNT // len(cluster.ports)).run(args.seconds, port).requests

    with ThreadPoolExecutor(len(cluster.ports)) as pool:
        return sum(pool.map(run, cluster.ports))


def pipelines(cluster: Cluster, args: argparse.Namespace, zipf: bool) -> int:
    """Sends pipelines of any keys to all nodes. Returns the number of commands."""
    return Load(request("SET"), args.clients * len(cluster.ports), PIPELINE, zipf=zipf).run(args.seconds, *cluster.ports).requests


def measure(cluster: Cluster, load: Callable[[], int]) -> list[float]:
    """Commands per second, and the busiest node's CPU microseconds per command."""
    before, begun = cpu_seconds(cluster), time.monotonic()
    commands = load()
    busiest = max(now - then for now, then in zip(cpu_seconds(cluster), before, strict=True))
    return [commands / (time.monotonic() - begun), busiest * 1e6 / commands]


def groups(args: argparse.Namespace) -> None:
    clusters = {nodes: start(args, nodes) for nodes in (3, 6, 9)}
    table("`SET` of random keys:", ["clients", "nodes"], ["commands/s", "busiest node, CPU µs per command"])
    loads: dict[str, Callable[[Cluster, argparse.Namespace], int]] = {
        "cluster clients": cluster_clients,
        "plain pipelines": partial(pipelines, zipf=False),
        "plain pipelines, Zipf keys": partial(pipelines, zipf=True),
    }
    for name, load in loads.items():
        # Create the keys first, so that all rounds overwrite them.
        for cluster in clusters.values():
            load(cluster, args)
        found = in_turn(args.rounds, {n: partial(measure, cluster, partial(load, cluster, args)) for n, cluster in clusters.items()})
        for nodes, figures in found.items():
            row(name, nodes, *against(figures, found[3]))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=200, help="for each node")
    run_parts(parser, {"groups": groups}, "groups", 4)
