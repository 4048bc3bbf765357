#!/usr/bin/env python3
"""How one node with one shard uses several cores (`--cores`). Prints medians and their ratios within this run as Markdown.

    small    SET and GET with and without pipelining. Two separate one-core nodes show the upper bound for this machine.
    heavy    a large read, ZUNIONSTORE and a script, each over 1,000 random keys
    serial   the share of the CPU time that the main thread and the log thread use, which limits the gain from more cores
    sockets  CPU time with all sockets on other threads, with and without TLS (needs redis-benchmark; runs only if it is named)

Needs a release build.
"""

import argparse
import os
from collections.abc import Sequence
from functools import partial
from unittest.mock import patch

from lib import tls
from lib.generator import NUMBER, Load, fill, numbered, request
from lib.load import against, in_turn, row, table
from lib.servers import cpu_time
from lib.sharded import Cluster, run_parts

COLUMNS = ["commands/s", "main thread, µs per command", "all threads, µs per command"]
HEAVY_KEYS, MEMBERS = 1000, 500
SCRIPT = "for n = 1, 100 do redis.call('HINCRBY', KEYS[1], n, 1) end return 1"
# Moves all sockets off the main thread, whatever the load.
SOCKETS_AWAY = {"QUORATE_RESTLESS": "away"}

# Nodes among which the clients are divided, by the name of their row.
Setups = dict[str, Sequence[Cluster]]


def start(args: argparse.Namespace, cores: int) -> Cluster:
    return Cluster(args, 1, 1, cores, logs="shared")


def measure(nodes: Sequence[Cluster], load: Load, seconds: float) -> list[float]:
    """The values of COLUMNS."""
    result, used = load.run_with_cpu(seconds, [node.servers for node in nodes], *(node.port for node in nodes))
    for node in nodes:
        node.servers.wait_until_idle()
    return [result.rps, used.main / result.requests, used.total / result.requests]


def compare(args: argparse.Namespace, title: str, setups: Setups, loads: Sequence[tuple[str, Load]]) -> None:
    """Prints a table with ratios to the first setup."""
    table(title, ["command", "pipeline", "cores"], COLUMNS)
    for name, load in loads:
        found = in_turn(args.rounds, {setup: partial(measure, nodes, load, args.seconds) for setup, nodes in setups.items()})
        for setup, figures in found.items():
            row(name, load.pipeline, setup, *against(figures, found[next(iter(setups))]))


def small(args: argparse.Namespace) -> None:
    setups: Setups = {str(cores): [start(args, cores)] for cores in args.cores}
    setups["two separate one-core nodes, clients divided between them"] = [start(args, 1), start(args, 1)]
    for nodes in setups.values():
        for node in nodes:
            fill(node.port)
    loads = [(f"`{name}`", Load(request(name), pipeline=pipeline)) for pipeline in (64, 1) for name in ("SET", "GET")]
    compare(args, "Small commands, 50 clients:", setups, loads)


def heavy(args: argparse.Namespace) -> None:
    nodes = {cores: start(args, cores) for cores in args.cores}
    a, b, union, counts = (f"{{{NUMBER}}}{name}" for name in ("a", "b", "union", "counts"))
    (sha,) = {node.call("SCRIPT", "LOAD", SCRIPT) for node in nodes.values()}
    requests = {
        f"`ZRANGE WITHSCORES` of {MEMBERS} members": ["ZRANGE", a, "0", "-1", "WITHSCORES"],
        f"`ZUNIONSTORE` of 2 × {MEMBERS} members": ["ZUNIONSTORE", union, "2", a, b],
        "script of 100 `HINCRBY`": ["EVALSHA", sha, "1", counts],
    }
    additions = [["ZADD", key, *(word for n in range(MEMBERS) for word in (str(n), f"{key[-1]}{n}"))] for key in (a, b)]
    # Each request runs once for each key, so that all rounds find the same keys.
    for node in nodes.values():
        for number in range(HEAVY_KEYS):
            for words in (*additions, *requests.values()):
                node.call(*(numbered(word, number) for word in words))
    loads = [(name, Load(words, keys=HEAVY_KEYS, one_key=True)) for name, words in requests.items()]
    compare(args, f"Heavy commands over {HEAVY_KEYS:,} random keys, 50 clients:", {str(cores): [node] for cores, node in nodes.items()}, loads)


def shares(node: Cluster, load: Load, seconds: float) -> list[float]:
    """Commands per second, then percentages of the CPU time: the main thread, the log thread, and both."""
    result, used = load.run_with_cpu(seconds, [node.servers], node.port)
    node.servers.wait_until_idle()
    return [result.rps, *(100 * us / used.total for us in (used.main, used.log, used.main + used.log))]


def serial(args: argparse.Namespace) -> None:
    # On a machine with few CPUs, a node keeps its sockets on the main thread. The second row does not depend on that.
    nodes = {"placed by the node": start(args, args.serial_cores)}
    with patch.dict(os.environ, SOCKETS_AWAY):
        nodes["all on other threads"] = start(args, args.serial_cores)
    for node in nodes.values():
        fill(node.port)
    load = Load(request("SET"), clients=400, pipeline=16)
    title = f"Share of the process's CPU time with `--cores {args.serial_cores}`, {load.clients} clients, `SET` at pipeline {load.pipeline}:"
    table(title, ["sockets"], ["commands/s", "main thread", "log thread", "both"])
    for name, (rate, *percents) in in_turn(args.rounds, {name: partial(shares, node, load, args.seconds) for name, node in nodes.items()}).items():
        row(name, f"{rate:,.0f}", *(f"{percent:.1f} %" for percent in percents))


def measure_sockets(node: Cluster, offset: int, test: str, pipeline: int, requests: int, more: tuple[str, ...]) -> list[float]:
    """The values of COLUMNS, with redis-benchmark as the client because it supports TLS."""
    before = cpu_time(node.servers)
    rate = tls.run(node.port + offset, test, pipeline, requests, more)
    used = cpu_time(node.servers).since(before)
    return [rate, used.main / requests, used.total / requests]


def sockets(args: argparse.Namespace) -> None:
    encrypted = tls.create_certificates(args.binary, args.folder)
    with patch.dict(os.environ, SOCKETS_AWAY):
        nodes = {cores: Cluster(args, 1, 1, cores, logs="shared", more=partial(tls.quorate_options, args.folder)) for cores in args.cores}
    table("All sockets on other threads:", ["command", "pipeline", "TLS", "cores"], COLUMNS)
    for offset, more in ((0, ()), (tls.TLS_OFFSET, encrypted)):
        for test, pipeline, rate in tls.CELLS:
            cells = {cores: partial(measure_sockets, node, offset, test, pipeline, int(rate * args.seconds), more) for cores, node in nodes.items()}
            found = in_turn(args.rounds, cells)
            for cores, figures in found.items():
                row(f"`{test.upper()}`", pipeline, "yes" if more else "no", cores, *against(figures, found[args.cores[0]]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cores", type=lambda text: [int(word) for word in text.split(",")], default="1,2", help="the first is the base of the ratios")
    parser.add_argument("--serial-cores", type=int, default=8, help="for the part `serial`")
    run_parts(parser, {"small": small, "heavy": heavy, "serial": serial, "sockets": sockets}, "small,heavy,serial", 2)


if __name__ == "__main__":
    main()
