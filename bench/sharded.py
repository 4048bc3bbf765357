"""Clusters with several shards for benchmarks: where their keys are, and what their threads spend."""

import argparse
import binascii
import itertools
import random
import re
import socket
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

from load import Request, encode
from servers import Servers, command, wait

KEYS = [f"key:{n}" for n in range(50_000)]
VALUE = "x" * 16
REQUESTS = 5_000
SETTLING_SECONDS = 120
PORTS = itertools.count(21_301)


def reply(stream: BinaryIO) -> Any:
    line = stream.readline().decode()
    kind, text = line[:1], line[1:-2]
    if kind in ("-", ""):
        raise SystemExit(f"a node answers {line!r}")
    if kind == "*":
        return [reply(stream) for _ in range(int(text))]
    if kind == "$":
        return None if text == "-1" else stream.read(int(text) + 2)[:-2].decode()
    return int(text) if kind == ":" else text


class Cluster:
    """It has all its shards, and their leaders are spread."""

    def __init__(self, args: argparse.Namespace, nodes: int, shards: int, cores: int = 1, last_role: str = "data") -> None:
        self.ports, self.servers = [next(PORTS) for _ in range(nodes)], Servers()
        self.port = self.ports[0]
        founds = ["--found", "--shards", str(shards), "--set", f"appendfsync={args.appendfsync}"]
        joins = ["--join", f"127.0.0.1:{self.port}", "--cluster-secret-file", f"{args.folder}/{self.port}/cluster-secret"]
        for number, port in enumerate(self.ports, 1):
            argv = [args.binary, "server", "--listen", f"127.0.0.1:{port}", "--data-dir", f"{args.folder}/{port}", "--node-id", str(number)]
            argv += ["--cores", str(cores), "--role", last_role if number == nodes else "data"]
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
            rows = [dict(zip(row[::2], row[1::2], strict=True)) for row in self.call("QUORATE", "SHARDS")]
            now = [(row["slots"], row["leader"]) for row in rows if row["slots"] and row["leader"]]
            led = [sum(leader == number + 1 for _, leader in now) for number in range(len(self.ports))]
            if len(now) == shards and max(led) - min(led) <= 1 and now == before:
                return now
            before = now
            time.sleep(0.5)
        raise SystemExit(f"{shards} shards have not come to rest: {before}")

    def call(self, *words: str) -> Any:
        with socket.create_connection(("127.0.0.1", self.port), 60) as line, line.makefile("rb") as stream:
            line.sendall(encode(*words))
            return reply(stream)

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

    def spent(self) -> Counter[tuple[str, str]]:
        """Nanoseconds on a processor, by the name and the number of each thread."""
        times = Counter[tuple[str, str]]()
        for process in self.servers.processes:
            for task in Path(f"/proc/{process.pid}/task").iterdir():
                with suppress(OSError):  # It has ended meanwhile.
                    times[(task / "comm").read_text().strip(), task.name] = int((task / "schedstat").read_text().split()[0])
        return times


def run_parts(parser: argparse.ArgumentParser, parts: Mapping[str, Callable[[argparse.Namespace], None]], usual: str, seconds: float) -> None:
    """Runs those that the command line names, each with servers of its own."""
    parser.add_argument("--parts", default=usual, help=f"some of {','.join(parts)} (default: {usual})")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=seconds, help="of each cell in each round")
    parser.add_argument("--appendfsync", choices=["always", "everysec"], default="always")
    parser.add_argument("--binary", default="target/release/quorate")
    args = parser.parse_args()
    if unknown := set(args.parts.split(",")) - set(parts):
        parser.error(f"no such part: {', '.join(sorted(unknown))}")
    for name in args.parts.split(","):
        with tempfile.TemporaryDirectory(prefix="quorate-bench-") as args.folder:
            try:
                parts[name](args)
            finally:
                Servers.stop_all()
