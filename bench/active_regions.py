#!/usr/bin/env python3
"""The cost of active-active regions, and how fast they converge. Prints Markdown.

Each region is one node, and a relay adds a round trip of 100 ms. Both regions and the relay share this machine, so the figure that carries
over to separate machines is the CPU time of the writing node per command. Needs a release build.
"""

import argparse
import os
import socket
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from lib.generator import KEY_COUNT, Load, fill, numbered, request
from lib.load import against, in_turn, row, table
from lib.regions import SET, Group, start, until
from lib.servers import Servers, call, command, cpu_time, info
from lib.sharded import run_parts

PARTITION_WRITES = 2_000_000


def measure(port: int, servers: Servers, seconds: float, group: Group | None) -> list[float]:
    """The p50 latency of single writes; commands per second at pipeline 16, and the node's CPU microseconds per command."""
    single = Load(request("SET"), clients=1).run(seconds / 2, port)
    before, result = cpu_time(servers), SET.run(seconds, port)
    cpu_us = cpu_time(servers).since(before).total / result.requests
    if group:
        group.rest()
    return [single.p50 * 1000, result.rps, cpu_us]


def cost(args: argparse.Namespace) -> None:
    (port, servers), group = start(args, "alone"), Group(args)
    fill(port)
    cells = {"one region": partial(measure, port, servers, args.seconds, None), "two writers": partial(measure, group.east, group.servers, args.seconds, group)}
    found = in_turn(args.rounds, cells)
    table("`SET` in one region:", ["with"], ["p50 of one client, µs", "commands/s at pipeline 16", "CPU µs per command"])
    for name, figures in found.items():
        row(name, *against(figures, found["one region"]))
    times = []
    with ThreadPoolExecutor() as pool:
        for _ in range(args.rounds):
            list(pool.map(partial(Load(request("SET"), rate=10_000).run, args.seconds), group.ports))
            times.append(group.seconds_to_converge())
    table("After 10,000 writes a second in each region:", [], ["ms until converged, median", "maximum"])
    row(f"{statistics.median(times) * 1000:.0f}", f"{max(times) * 1000:.0f}")


def longest_call(stop: Path, action: Callable[[], object]) -> float:
    """Repeats an action until the file `stop` exists. It needs its own process, because the relay would delay a thread."""
    pause = 0.0
    while not stop.exists():
        begun = time.monotonic()
        action()
        pause = max(pause, time.monotonic() - begun)
        time.sleep(0.005)
    return pause


def longest_pause(stop: Path, port: int) -> float:
    with socket.create_connection(("127.0.0.1", port)) as connection:
        return longest_call(stop, lambda: command(connection, "INCR", "probe"))


def longest_disk_write(stop: Path) -> float:
    """The same for durable writes to a plain file, which show the stalls of the disk."""
    with open(os.open(stop.with_name("probe"), os.O_CREAT | os.O_WRONLY | os.O_DSYNC), "wb", buffering=0) as file:
        return longest_call(stop, lambda: os.pwrite(file.fileno(), b"x", 0))


def merge(args: argparse.Namespace, name: str, load: Callable[[int], Load], writes: int, read: Callable[[int], object], *setup: str) -> None:
    """Each region runs its load in a partition. A client of each measures its longest wait until the regions have merged."""
    group, stop = Group(args), Path(args.folder) / "merged"
    if setup:
        call(group.east, *setup)
        group.rest()
    for link in group.links:
        link.cut()

    def write(port: int) -> int:
        written = 0
        while written < writes:
            written += load(port).run(1, port).requests
        return written

    with ThreadPoolExecutor() as pool, ProcessPoolExecutor(3, get_context("spawn")) as clients:
        written = min(pool.map(write, group.ports))
        memory = max(int(info(port, "replication")["quorate_unsettled_bytes"]) for port in group.ports)
        stall = clients.submit(longest_disk_write, stop)
        pauses = clients.map(partial(longest_pause, stop), group.ports)
        until(lambda: all("1" in str(call(port, "EXISTS", "probe")) for port in group.ports))
        for link in group.links:
            link.heal()
        try:
            seconds = group.seconds_to_converge()
            until(lambda: all("state=merging" not in str(info(port, "replication")) for port in group.ports))
        finally:
            stop.touch()
        pause = max(pauses)
    group.rest()
    if len({str((call(port, "GET", "probe"), read(port))) for port in group.ports}) > 1:
        raise SystemExit("the regions differ")
    table(f"A partition, with {name}:", [], ["writes on each side", "MB of histories", "seconds until converged", "longest pause, ms", "of the disk"])
    row(f"{written:,}", memory >> 20, f"{seconds:.1f}", f"{pause * 1000:.0f}", f"{stall.result() * 1000:.0f}")


def partition(args: argparse.Namespace, keys: int, pipeline: int = 16) -> None:
    def read(port: int) -> object:
        return [call(port, "MGET", *(numbered(request("SET")[1], n) for n in range(first, first + 1000))) for first in range(0, KEY_COUNT, 1000)]

    def load(port: int) -> Load:
        return Load(["SET", request("SET")[1], f"{port:064}"], pipeline=pipeline, keys=keys)

    merge(args, f"{keys:,} keys and pipelines of {pipeline}", load, PARTITION_WRITES, read)


def capped_list(args: argparse.Namespace) -> None:
    def load(port: int) -> Load:
        return Load(["LPUSH", "feed", f"{port}:{request('SET')[1]}", ";", "LTRIM", "feed", "0", str(KEY_COUNT - 1)], pipeline=16)

    setup = ["RPUSH", "feed", *map(str, range(KEY_COUNT))]
    merge(args, f"a list capped at {KEY_COUNT:,} elements", load, PARTITION_WRITES // 10, lambda port: call(port, "LRANGE", "feed", "0", "-1"), *setup)


def leaderboard(args: argparse.Namespace) -> None:
    load = Load(["ZINCRBY", "board", "1", request("SET")[1]], pipeline=16, keys=PARTITION_WRITES // 2)
    best = ["ZRANGE", "board", "-1000", "-1", "WITHSCORES"]
    merge(args, f"a sorted set of {load.keys:,} members", lambda _: load, PARTITION_WRITES, lambda port: call(port, *best))


PARTS: dict[str, Callable[[argparse.Namespace], None]] = {
    "cost": cost,
    "partition": partial(partition, keys=KEY_COUNT),
    "many-keys": partial(partition, keys=PARTITION_WRITES),
    "long-pipelines": partial(partition, keys=KEY_COUNT, pipeline=1000),
    "capped-list": capped_list,
    "leaderboard": leaderboard,
}

if __name__ == "__main__":
    run_parts(argparse.ArgumentParser(description=__doc__), PARTS, ",".join(PARTS), 4)
