#!/usr/bin/env python3
"""Compares three Quorate nodes with Redis, Valkey and etcd on one machine. Prints Markdown.

Each case runs all systems in interleaved rounds and reports medians. On a shared machine, only the ratios are meaningful. Needs a release
build, and the Redis and Valkey that tools/install-tools installs.

    bench/compare.py [--rounds 5] [--seconds 1] [--keys 1000000] [--binary target/release/quorate] [--baseline BINARY] [--set NAME=VALUE]
                     [--only set:1:50] [--rate 5000,10000] [--disk 0.3,1] [--json FILE] [--draw FOLDER]

A case is REQUEST:PIPELINE:CLIENTS. Besides set and get, a request is mixed (nine GET and one SET), set+get, set+publish, multi-get (two GET in
a transaction) or eval_ro (a script with one GET).

The last columns are Quorate's throughput divided by that of:

    baseline       three nodes of another Quorate binary, if --baseline names one
    Redis, Valkey  a primary with two asynchronous replicas and no persistence. Each runs without and with I/O threads on the primary, and
                   the faster configuration counts: the one with the higher median throughput or, at a fixed rate, the lower p99 latency.
    durable Redis  a primary and a replica with appendfsync always, and WAIT 1 after each pipeline of writes
    etcd           three members, if etcd is installed. It is not filled with keys, and runs only without pipelining.

The floor is the time of three concurrent fdatasync calls for the bytes that the clients send at once, plus two round trips (bench/floor.py).
CPU time and bytes written are per request, summed over Quorate's nodes.

--rate offers a fixed number of commands per second, and measures latency from the time at which a command should have been sent.
--disk keeps all files in memory, and delays each fsync by the given number of milliseconds with strace.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import statistics
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lib.drawing import draw
from lib.generator import VALUE_BYTES, Load, build_load, fill, request
from lib.load import row, table
from lib.servers import (
    QUORATE_PORT,
    REDIS,
    REDIS_PORT,
    VALKEY,
    Servers,
    cpu_time,
    leader_port,
    slow_disk,
    start_etcd,
    start_quorate,
    start_redis,
    start_safe,
    wait_for_replicas,
    workspace,
)

PEERS = {"Redis": REDIS, "Valkey": VALKEY}
QUORATE, DURABLE, ETCD = "Quorate", "durable Redis", "etcd"
BASELINE_PORT, DURABLE_PORT = 6411, 6601
IO_THREADS = ("--io-threads", "2")
# A replica that lags must not be disconnected, because that would start a full sync.
NO_REPLICA_LIMIT = ("--client-output-buffer-limit", "replica 0 0 0")
# The pipeline depth and the number of clients of the default cases.
SHAPES = ((1, 1), (1, 50), (1, 200), (16, 1), (16, 50))
MIXED_CASES = (("mixed", 2, 50), ("set+get", 1000, 1), ("set+publish", 1000, 1), ("multi-get", 1, 50), ("eval_ro", 1, 50))
# What a command adds to a batch and to the log, beside the key and the value.
COMMAND_BYTES = 60

Found = dict[str, Any]


@dataclass(frozen=True)
class Side:
    """One configuration of a system."""

    system: str
    servers: Servers
    port: int
    # The number of Redis or Valkey replicas.
    replicas: int = 0
    io_threads: bool = False

    @property
    def name(self) -> str:
        return f"{self.system} with I/O threads" if self.io_threads else self.system

    def settle(self) -> None:
        if self.replicas:
            wait_for_replicas(self.port, self.replicas)
        self.servers.wait_until_idle()


@dataclass
class Cell:
    test: str
    pipeline: int
    clients: int
    rate: int = 0


def measure(side: Side, cell: Cell, args: argparse.Namespace) -> Found:
    wait = int(side.system == DURABLE and "SET" in request(cell.test))
    load = Load(request(cell.test, args.size), cell.clients, cell.pipeline, wait, cell.rate, args.keys)
    cpu_before, bytes_before = cpu_time(side.servers), side.servers.bytes_written()
    result = load.run(args.seconds, side.port, etcd=side.system == ETCD)
    side.settle()
    used, written = cpu_time(side.servers).since(cpu_before), side.servers.bytes_written() - bytes_before
    return {**result._asdict(), "cpu_us": used.total / result.requests, "disk_bytes": written / result.requests}


def start_peer(system: str, folder: str, port: int, io_threads: bool) -> Side:
    primary = [*NO_REPLICA_LIMIT, *(IO_THREADS if io_threads else ())]
    return Side(system, start_redis(folder, lambda n: [] if n else primary, port, binary=PEERS[system]), port, 2, io_threads)


def start(args: argparse.Namespace, folder: str, disk: float) -> list[Side]:
    """Starts and fills all sides, Quorate first."""
    slow, sets = slow_disk(disk), [word for value in args.set for word in ("--set", value)]
    sides = []
    for system, binary, port in ((QUORATE, args.binary, QUORATE_PORT), ("baseline", args.baseline, BASELINE_PORT)):
        if binary:
            os.mkdir(own := f"{folder}/{system}")
            sides.append(Side(system, start_quorate(binary, own, more=lambda _: sets, before=lambda _: slow, port=port), leader_port(port)))
    peers = [(system, io_threads) for system in PEERS for io_threads in (False, True)]
    sides += [start_peer(system, folder, REDIS_PORT + 10 * n, io_threads) for n, (system, io_threads) in enumerate(peers)]
    sides.append(Side(DURABLE, start_safe(folder, DURABLE_PORT, REDIS, slow), DURABLE_PORT, replicas=1))
    for side in sides:
        fill(side.port, args.keys, args.size)
        side.settle()
    if shutil.which("etcd"):
        sides.append(Side(ETCD, *start_etcd(folder, slow)))
    return sides


def print_versions(args: argparse.Namespace) -> None:
    for system, binary in {QUORATE: args.binary, "baseline": args.baseline, **PEERS, ETCD: shutil.which("etcd")}.items():
        if not binary:
            continue
        if not shutil.which(binary):
            sys.exit(f"{binary} is missing" + (": run tools/install-tools" if system in PEERS else ""))
        version = subprocess.run([binary, "--version"], capture_output=True, text=True, check=True).stdout
        print(f"- {system}: {version.splitlines()[0]}")


def floor_ms(folder: str, size: int, disk: float) -> float:
    argv = [*slow_disk(disk), sys.executable, "bench/floor.py", folder, str(size)]
    return float(subprocess.run(argv, capture_output=True, text=True, check=True).stdout)


def summarize(cell: Cell, rounds: list[dict[Side, Found]], floor: float, disk: float) -> Found:
    """The medians of each side. For each system, also its faster side and the median of Quorate's ratios to that side within a round."""
    sides = list(rounds[0])
    medians = {side: {key: statistics.median(r[side][key] for r in rounds) for key in rounds[0][side]} for side in sides}
    systems = {}
    for system in dict.fromkeys(side.system for side in sides):
        best = max((side for side in sides if side.system == system), key=lambda side: -medians[side]["p99"] if cell.rate else medians[side]["rps"])
        ratio = statistics.median(r[sides[0]]["rps"] / r[best]["rps"] for r in rounds)
        systems[system] = {**medians[best], "io_threads": best.io_threads, "ratio": ratio}
    return {**vars(cell), "disk": disk, "floor_ms": floor, "systems": systems, "sides": {side.name: medians[side] for side in sides}}


def print_heading(args: argparse.Namespace, disk: float, others: list[str]) -> None:
    title = f"{args.keys:,} keys, {args.size}-byte values{f', {disk} ms per fsync' if disk else ''}. * marks a ratio to `{' '.join(IO_THREADS)}`:"
    names = ["pipeline", "clients", "offered/s", "Quorate/s", "p50 ms", "p50 / floor", "p99 ms", "p99.9 ms", "CPU µs", "bytes written"]
    table(title, ["command"], [*names, *(f"× {system}" for system in others)])


def print_row(found: Found, others: list[str]) -> None:
    own = found["systems"][QUORATE]
    floors = f"{own['p50'] / found['floor_ms']:.1f}" if found["test"] == "set" else ""
    ratios = [f"{other['ratio']:.2f}{'*' if other['io_threads'] else ''}" if other else "" for other in map(found["systems"].get, others)]
    row(f"`{found['test'].upper()}`", found["pipeline"], found["clients"], found["rate"] or "", round(own["rps"]), f"{own['p50']:.2f}", floors,
        f"{own['p99']:.2f}", f"{own['p999']:.2f}", f"{own['cpu_us']:.1f}", round(own["disk_bytes"]), *ratios)  # fmt: skip


def draw_all(results: list[Found], folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    closed = [r for r in results if not r["rate"] and not r["disk"] and r["test"] == "set" and r["pipeline"] == 1]
    offered = [r for r in results if r["rate"]]
    for rows, name, title, across, up, x, y in (
        (closed, "throughput", "SET throughput: 64 bytes, no pipelining", "clients", "requests/s", "clients", "rps"),
        (offered, "latency", "SET at a fixed rate: p99 latency", "offered requests/s", "ms", "rate", "p99"),
    ):
        if len(rows) > 1:
            systems = [system for system in rows[0]["systems"] if system != "baseline"]
            draw(folder / f"{name}.svg", title, across, up, {system: [(r[x], r["systems"][system][y]) for r in rows] for system in systems})


def run(cells: list[Cell], disk: float, args: argparse.Namespace) -> list[Found]:
    """Prints one table: all cells with one fsync latency."""
    results = []
    with workspace(in_memory=bool(disk)) as folder:
        sides = start(args, folder, disk)
        others = list(dict.fromkeys(side.system for side in sides[1:]))
        print_heading(args, disk, others)
        for cell in cells:
            together = cell.pipeline * cell.clients if not cell.rate else 1
            floor = floor_ms(folder, (args.size + COMMAND_BYTES) * together, disk)
            fit = [side for side in sides if side.system != ETCD or (cell.pipeline == 1 and cell.test in ("set", "get"))]
            rounds = [{side: measure(side, cell, args) for side in fit} for _ in range(args.rounds)]
            results.append(summarize(cell, rounds, floor, disk))
            print_row(results[-1], others)
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1, help="how long one measurement takes")
    parser.add_argument("--size", type=int, default=VALUE_BYTES, help="bytes of a value")
    parser.add_argument("--keys", type=int, default=1_000_000, help="the number of keys, all of which are set before measuring")
    parser.add_argument("--binary", default="target/release/quorate")
    parser.add_argument("--baseline", metavar="BINARY", help="another Quorate binary to compare with")
    parser.add_argument("--set", action="append", default=["appendfsync=always"], help="a parameter of the nodes")
    parser.add_argument("--only", help="such as set:1:50,get:16:200")
    parser.add_argument("--rate", default="", help="offers so many SETs a second, from 50 clients")
    parser.add_argument("--disk", default="0", help="milliseconds that an fsync takes; 0 is the real disk")
    parser.add_argument("--json")
    parser.add_argument("--draw", metavar="FOLDER", type=Path)
    args = parser.parse_args()
    cells = [Cell(t, p, c) for t in ("set", "get") for p, c in SHAPES] + [Cell(*case) for case in MIXED_CASES]
    if args.only:
        cells = [Cell(t.lower(), int(p), int(c)) for t, p, c in (cell.split(":") for cell in args.only.split(","))]
    cells += [Cell("set", 1, 50, int(rate)) for rate in args.rate.split(",") if rate]
    print_versions(args)
    build_load()
    results = [found for disk in args.disk.split(",") for found in run(cells, float(disk), args)]
    if args.json:
        Path(args.json).write_text(json.dumps(results, indent=2))
    if args.draw:
        draw_all(results, args.draw)


if __name__ == "__main__":
    os.chdir(os.path.join(os.path.dirname(os.path.abspath(__file__)), ".."))
    main()
