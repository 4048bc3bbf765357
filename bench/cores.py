#!/usr/bin/env python3
"""What several cores (`--cores`) are worth to one node. Medians, and their ratios within this run, as Markdown.

    small    GET and SET, with 1, 2 and 4 shards
    heavy    ZUNIONSTORE of 1,000 members and a script of 100 commands, likewise
    sockets  processor time with all sockets on other threads, with and without TLS (needs redis-benchmark; only if it is named)

The time that the first thread takes for a command is what limits a node that has processors enough. Needs a release build, and about two minutes.
"""

import argparse
import os
import subprocess
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from unittest.mock import patch

from load import Group, Request, against, drive, encode, in_turn, row, table
from servers import Servers, ask, command, wait
from sharded import Cluster, run_parts
from tls import run

CLIENTS = 50
SHARDS = (1, 2, 4)
TAGS = 16
SCRIPT = "for n = 1, 100 do redis.call('HINCRBY', KEYS[1], n, 1) end return 1"
COLUMNS = ["commands/s", "first thread, µs", "all threads, µs"]
PORT, TLS_OFFSET = 21_001, 50
CELLS = [("set", 1, 45_000), ("set", 16, 350_000), ("get", 1, 45_000), ("get", 16, 350_000)]


class Node:
    def __init__(self, binary: str, folder: str, number: int, cores: int) -> None:
        self.port = PORT + number
        self.cores = cores
        files = {"cert-file": "localhost.crt", "key-file": "localhost.key", "ca-cert-file": "ca.crt"}
        given = [f"tls-{name}={folder}/tls/{file}" for name, file in files.items()]
        given += [f"tls-port={self.port + TLS_OFFSET}", "tls-auth-clients=no"]
        argv = [binary, "server", "--listen", f"127.0.0.1:{self.port}", "--data-dir", f"{folder}/{number}", "--found", "--cores", str(cores)]
        servers = Servers()
        servers.spawn(argv + [part for setting in given for part in ("--set", setting)], f"{folder}/{number}.log")
        self.tasks = Path(f"/proc/{servers.processes[0].pid}/task")
        wait(self.port, "quorate", lambda s: b"PONG" in command(s, "PING"))
        wait(self.port, "quorate", lambda s: b"$-1" in command(s, "GET", "nothing"))

    def spent(self) -> tuple[float, float, int]:
        """Microseconds of the first loop, of all threads, and commands so far."""
        times = {"node": 0.0}
        for task in self.tasks.iterdir():
            name = (task / "comm").read_text().strip()
            times[name] = times.get(name, 0) + int((task / "schedstat").read_text().split()[0]) / 1000
        info = ask(self.port, "INFO", "stats").split(b"total_commands_processed:")[1]
        return times["node"], sum(times.values()), int(info.split()[0])

    def measure(self, offset: int, test: str, pipeline: int, requests: int, more: tuple[str, ...]) -> list[float]:
        before = self.spent()
        speed = run(self.port + offset, test, pipeline, requests, more)
        first, all_threads, commands = (now - then for now, then in zip(self.spent(), before, strict=True))
        return [speed, first / commands, all_threads / commands]


def sockets(args: argparse.Namespace) -> None:
    subprocess.run([args.binary, "tls", "init", "--dir", f"{args.folder}/tls"], check=True, stdout=subprocess.DEVNULL)
    with patch.dict(os.environ, QUORATE_RESTLESS="away"):
        nodes = [Node(args.binary, args.folder, n, cores) for n, cores in enumerate(args.cores)]
    table("One node, all sockets on its other threads:", ["command", "`-P`", "TLS", "cores"], COLUMNS)
    for offset, more in ((0, ()), (TLS_OFFSET, ("--tls", "--cacert", f"{args.folder}/tls/ca.crt"))):
        for test, pipeline, rate in CELLS:
            cells = {node.cores: partial(node.measure, offset, test, pipeline, int(rate * args.seconds), more) for node in nodes}
            found = in_turn(args.rounds, cells)
            for cores, figures in found.items():
                row(f"`{test.upper()}`", pipeline, "yes" if more else "no", cores, *against(figures, found[args.cores[0]]))


def tags(node: Cluster) -> list[str]:
    """Equally many of each shard."""
    return [f"{{{key}}}" for keys in node.keys for key in keys[: TAGS // len(node.keys)]]


def unions(node: Cluster) -> list[Request]:
    for tag in tags(node):
        for name in "ab":
            node.call("ZADD", tag + name, *(word for n in range(500) for word in (str(n), f"{name}{n}")))
    return [Request({node.port: encode("ZUNIONSTORE", tag + "union", "2", tag + "a", tag + "b")}, 1) for tag in tags(node)]


def scripts(node: Cluster) -> list[Request]:
    sha = node.call("SCRIPT", "LOAD", SCRIPT)
    return [Request({node.port: encode("EVALSHA", sha, "1", tag + "counts")}, 1) for tag in tags(node)]


def measure(node: Cluster, seconds: float, requests: list[Request]) -> list[float]:
    before, begun = node.spent(), time.monotonic()
    rate = drive(seconds, Group(CLIENTS, requests)).rate
    spent, commands = node.spent() - before, rate * (time.monotonic() - begun)
    first = sum(ns for (name, _), ns in spent.items() if name == "node")
    return [rate, first / 1000 / commands, spent.total() / 1000 / commands]


def compare(args: argparse.Namespace, loads: dict[str, Callable[[Cluster], list[Request]]]) -> None:
    nodes = {(shards, cores): Cluster(args, 1, shards, cores) for shards in SHARDS for cores in args.cores}
    for node in nodes.values():
        node.fill()
    table(f"One node, {CLIENTS} clients, each command in a random shard:", ["command", "shards", "cores"], COLUMNS)
    for name, load in loads.items():
        found = in_turn(args.rounds, {kind: partial(measure, node, args.seconds, load(node)) for kind, node in nodes.items()})
        for kind, figures in found.items():
            row(name, *kind, *against(figures, found[1, args.cores[0]]))


def small(args: argparse.Namespace) -> None:
    compare(args, {"`GET`": lambda node: node.pipelines("GET", 1), "`SET`": lambda node: node.pipelines("SET", 1)})


def heavy(args: argparse.Namespace) -> None:
    compare(args, {"`ZUNIONSTORE` of 1,000": unions, "script of 100 commands": scripts})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cores", type=lambda text: [int(word) for word in text.split(",")], default="1,2")
    run_parts(parser, {"small": small, "heavy": heavy, "sockets": sockets}, "small,heavy", 1)


if __name__ == "__main__":
    main()
