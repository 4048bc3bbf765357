"""Clusters with several shards for benchmarks: their leaders and the location of their keys."""

import argparse
import binascii
import itertools
import os
import random
import re
import time
from collections.abc import Callable, Mapping
from typing import Any

from lib.load import Request, encode
from lib.servers import More, Servers, call, command, nothing_more, wait, workspace

KEYS = [f"key:{n}" for n in range(50_000)]
VALUE = "x" * 16
REQUESTS = 5_000
SETTLING_SECONDS = 120
PORTS = itertools.count(21_301)


class Cluster:
    """A cluster that has all its shards, with their leaders or advertised replicas spread over the nodes."""

    def __init__(
        self, args: argparse.Namespace, nodes: int, shards: int, cores: int = 1, last_role: str = "data", logs: str = "separate", more: More = nothing_more
    ) -> None:
        """`more` returns additional options for the node with a given port."""
        self.ports, self.servers = [next(PORTS) for _ in range(nodes)], Servers()
        self.port = self.ports[0]
        # A released binary ignores this variable, but would refuse the option.
        os.environ["QUORATE_SHARD_LOGS"] = logs
        founds = ["--found", "--shards", str(shards), "--set", f"appendfsync={args.appendfsync}"]
        joins = ["--join", f"127.0.0.1:{self.port}", "--cluster-secret-file", f"{args.folder}/{self.port}/cluster-secret"]
        for number, port in enumerate(self.ports, 1):
            argv = [args.binary, "server", "--listen", f"127.0.0.1:{port}", "--data-dir", f"{args.folder}/{port}", "--node-id", str(number)]
            argv += ["--cores", str(cores), "--role", last_role if number == nodes else "data", *more(port)]
            self.servers.spawn([*argv, *(founds if number == 1 else joins)], f"{args.folder}/{port}.log")
            wait(port, "quorate", lambda s: b"PONG" in command(s, "PING"))
        wait(self.port, "the last voter", lambda s: b"quorate_voters:%d" % min(nodes, 3) in command(s, "INFO", "replication"))
        found = self.settled(shards)
        self.leaders: list[int] = [self.ports[leader - 1] for _, leader in found]
        ranges = [(shard, ends) for shard, (slots, _) in enumerate(found) for ends in re.findall(r"(\d+)(?:-(\d+))?", slots)]
        self.owners = {slot: shard for shard, (first, last) in ranges for slot in range(int(first), int(last or first) + 1)}
        self.keys: list[list[str]] = [[] for _ in found]
        for key in KEYS:
            self.keys[self.shard_of(key)].append(key)

    def settled(self, shards: int) -> list[tuple[str, int]]:
        """The slots and the leader of each shard, once they stay as they are."""
        deadline = time.monotonic() + SETTLING_SECONDS
        before: list[tuple[str, int]] = []
        while time.monotonic() < deadline:
            now = [(row["slots"], int(row.get("advertised") or row["leader"])) for row in self.shards() if row["slots"] and row["leader"]]
            led = [sum(leader == number + 1 for _, leader in now) for number in range(len(self.ports))]
            if len(now) == shards and max(led) - min(led) <= 1 and now == before:
                return now
            before = now
            time.sleep(0.5)
        raise SystemExit(f"{shards} shards have not come to rest: {before}")

    def call(self, *words: str) -> Any:
        return call(self.port, *words)

    def shards(self) -> list[dict[str, Any]]:
        return [dict(zip(row[::2], row[1::2], strict=True)) for row in self.call("QUORATE", "SHARDS")]

    def raft_leader(self) -> int:
        """The port of the node that leads the first shard's log."""
        return self.ports[int(self.shards()[0]["leader"]) - 1]

    def shard_of(self, key: str) -> int:
        return self.owners[binascii.crc_hqx(key.encode(), 0) % 16384]

    def fill(self) -> None:
        for keys in self.keys:
            self.call("MSET", *(word for key in keys for word in (key, VALUE)))

    def pipelines(self, name: str, length: int, to_leaders: bool = False) -> list[Request]:
        """GETs or SETs of random keys: all to the first node, or divided among the leaders as cluster clients do it."""
        requests = []
        for _ in range(REQUESTS):
            parts: dict[int, bytes] = {}
            for key in random.choices(KEYS, k=length):
                port = self.leaders[self.shard_of(key)] if to_leaders else self.port
                parts[port] = parts.get(port, b"") + (encode(name, key) if name == "GET" else encode(name, key, VALUE))
            requests.append(Request(parts, length * (2 if name == "GET" else 1)))
        return requests


def add_options(parser: argparse.ArgumentParser, rounds: int, seconds: float) -> None:
    parser.add_argument("--rounds", type=int, default=rounds)
    parser.add_argument("--seconds", type=float, default=seconds, help="of each cell in each round")
    parser.add_argument("--appendfsync", choices=["always", "everysec"], default="always")


def run_parts(parser: argparse.ArgumentParser, parts: Mapping[str, Callable[[argparse.Namespace], None]], usual: str, seconds: float) -> None:
    """Runs those that the command line names, each with servers of its own."""
    parser.add_argument("--parts", default=usual, help=f"some of {','.join(parts)} (default: {usual})")
    add_options(parser, 3, seconds)
    parser.add_argument("--binary", default="target/release/quorate")
    args = parser.parse_args()
    if unknown := set(args.parts.split(",")) - set(parts):
        parser.error(f"no such part: {', '.join(sorted(unknown))}")
    for name in args.parts.split(","):
        with workspace() as args.folder:
            parts[name](args)
