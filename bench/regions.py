#!/usr/bin/env python3
"""The cost of snapshots, the history and a standby region, and how fast regions change roles. Prints Markdown.

The regions run under `quorate dev`, whose proxy adds the round trip. All nodes share this machine, so the figure that carries over to
separate machines is the CPU time of the leader per command. Needs a release build.
"""

import argparse
import json
import os
import signal
import socket
import statistics
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from typing import Any

from lib.generator import Load, fill, request
from lib.load import against, in_turn, row, table
from lib.regions import SET, until
from lib.servers import QUORATE_PORT, Servers, call, command, info, leader_port, process_cpu_ns, start_quorate
from lib.sharded import run_parts

STEADY_RATE = 10_000
MISSED_WRITES = 5_000_000


class Dev:
    """A cluster of `quorate dev`, with three nodes in each region."""

    ports = count(QUORATE_PORT + 10, 10)

    def __init__(self, args: argparse.Namespace, *options: str) -> None:
        self.port = next(self.ports)
        directory, self.servers = Path(args.folder) / str(self.port), Servers()
        self.servers.spawn([args.binary, "dev", "--port", str(self.port), "--data-dir", str(directory), *options], f"{directory}.log")
        until((directory / "cluster.json").exists)
        self.nodes: list[dict[str, Any]] = json.loads((directory / "cluster.json").read_text())["nodes"]
        fill(self.port)

    def leader(self) -> tuple[int, int]:
        """Its port and its process ID."""
        port = leader_port(self.port)
        return port, self.nodes[port - self.port]["pid"]

    def send_signal(self, nodes: slice, number: int) -> None:
        for node in self.nodes[nodes]:
            os.kill(node["pid"], number)

    def lag_ms(self) -> int:
        standby = call(self.port, "QUORATE", "REGION")[1]
        return int(standby[standby.index("stored-ms") + 1])


def measure(cluster: Dev, seconds: float, has_snapshot: bool) -> list[float]:
    """Commands per second, and the leader's CPU microseconds per command."""
    port, pid = cluster.leader()
    with socket.create_connection(("127.0.0.1", port)) as connection:
        if has_snapshot:
            command(connection, "QUORATE", "SNAPSHOT")
        before, result = process_cpu_ns(pid), SET.run(seconds, port)
        return [result.rps, (process_cpu_ns(pid) - before) / 1000 / result.requests]


def cost(args: argparse.Namespace) -> None:
    plain = Dev(args)
    clusters = {"nothing": plain, "an open snapshot": plain, "history": Dev(args, "--set", "history-keep=60"), "a standby": Dev(args, "--regions", "2")}
    found = in_turn(args.rounds, {name: partial(measure, cluster, args.seconds, "snapshot" in name) for name, cluster in clusters.items()})
    table("`SET` at pipeline 16:", ["with"], ["commands/s", "leader, CPU µs per command"])
    for name, figures in found.items():
        row(name, *against(figures, found["nothing"]))


def pause(port: int, event: Future[Any]) -> float:
    """The longest time without an acknowledged INCR, until a second after an event. Ends the program if the counter has lost one."""
    times, last = [time.monotonic()], 0

    def goes_on() -> bool:
        return not event.done() or len(times) < 3 or times[-3] < time.monotonic() - 1

    while goes_on():
        # A node closes the connections that it cannot serve.
        with suppress(ConnectionResetError, BrokenPipeError), socket.create_connection(("127.0.0.1", port)) as connection:
            while goes_on():
                if (reply := command(connection, "INCR", f"counter:{port}")).startswith(b":"):
                    if int(reply[1:]) <= last:
                        raise SystemExit("an acknowledged write is lost")
                    last = int(reply[1:])
                    times.append(time.monotonic())
    event.result()
    return max(later - earlier for earlier, later in pairwise(times))


def roles(args: argparse.Namespace) -> None:
    start_quorate(args.binary, args.folder, 1)
    cluster = Dev(args, "--regions", "2", "--set", f"region-arbiter=127.0.0.1:{QUORATE_PORT}")
    steady, primary, standby, lags = Load(request("SET"), rate=STEADY_RATE), cluster.port, cluster.port + 3, []
    table(f"At {STEADY_RATE:,} writes a second:", ["figure"], ["milliseconds"])

    def switch(port: int, region: str) -> None:
        time.sleep(1)
        call(port, "QUORATE", "REGION", "SWITCH", region)

    with ThreadPoolExecutor() as pool:
        load = pool.submit(steady.run, 5 * args.seconds, primary)
        while not load.done():
            lags.append(cluster.lag_ms())
            time.sleep(0.01)
        row("lag, p50 and p99", f"{statistics.median(lags):.0f}, {statistics.quantiles(lags, n=100)[-1]:.0f}")
        pauses = []
        for region in ["west", "east"] * args.rounds:
            load, event = pool.submit(steady.run, 1.5, primary), pool.submit(switch, primary, region)
            pauses.append(list(pool.map(partial(pause, event=event), [primary, standby])))
            primary, standby = standby, primary
            load.result()
        for name, times in zip(["former", "new"], zip(*pauses, strict=True), strict=True):
            figures = f"{statistics.median(times) * 1000:.0f}, {max(times) * 1000:.0f}"
            row(f"pause of a switchover in the {name} primary region, median and maximum", figures)
        time.sleep(2)
        event = pool.submit(cluster.send_signal, slice(3), signal.SIGKILL)
        event.result()
        row("pause of an automatic takeover", f"{pause(standby, event) * 1000:.0f}")


def catch_up(args: argparse.Namespace) -> None:
    cluster = Dev(args, "--regions", "2")
    (port, _), written, memory = cluster.leader(), 0, []
    cluster.send_signal(slice(3, 6), signal.SIGSTOP)
    try:
        while written < MISSED_WRITES:
            written += SET.run(1, port).requests
            memory.append(int(info(port, "memory")["used_memory_rss"]) >> 20)
    finally:
        cluster.send_signal(slice(3, 6), signal.SIGCONT)
    begun, target = time.monotonic(), info(port, "replication")["master_repl_offset"]
    for standby in range(cluster.port + 3, cluster.port + 6):
        until(partial(has_applied, standby, int(target)))
    table("A standby that was away:", [], ["missed writes", "leader's memory in MB, each second", "writes per second of catching up"])
    row(f"{written:,}", memory, f"{written / (time.monotonic() - begun):,.0f}")


def has_applied(port: int, index: int) -> bool:
    return int(info(port, "replication")["master_repl_offset"]) >= index


if __name__ == "__main__":
    run_parts(argparse.ArgumentParser(description=__doc__), {"cost": cost, "roles": roles, "catch-up": catch_up}, "cost,roles,catch-up", 4)
