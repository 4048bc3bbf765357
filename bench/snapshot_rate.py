#!/usr/bin/env python3
"""The throughput of pipelined SET on three nodes while they write snapshots, beside that between the snapshots. Prints Markdown.

50 clients overwrite random keys in pipelines of 16, until every node has started --snapshots snapshots by itself and finished them.
"""

import argparse
import threading
import time
from collections import defaultdict

from lib.generator import Load, build_load, fill, request
from lib.load import row, table
from lib.servers import QUORATE_PORT, info, leader_port, start_quorate, workspace

PORTS = range(QUORATE_PORT, QUORATE_PORT + 3)
SAMPLE_SECONDS = 0.2
LOAD_SECONDS = 5
TIME_LIMIT_SECONDS = 900


def sample(leader: int, snapshots: int) -> dict[str, list[tuple[float, int]]]:
    """The duration and the writes of each interval, by the nodes that were writing a snapshot at its end."""
    found = defaultdict(list)
    started, before = dict.fromkeys(PORTS, 0), set(PORTS)
    last, deadline = None, time.monotonic() + TIME_LIMIT_SECONDS
    while (min(started.values()) < snapshots or any(started[port] == snapshots for port in before)) and time.monotonic() < deadline:
        time.sleep(SAMPLE_SECONDS)
        writing = {port for port in PORTS if info(port, "persistence")["rdb_bgsave_in_progress"] == "1"}
        writes, now = int(info(leader, "stats")["quorate_writes"]), time.monotonic()
        for port in writing - before:
            started[port] += 1
        if last:
            who = "several nodes" if len(writing) > 1 else "the leader" if leader in writing else "a follower"
            for name in (who, "any node") if writing else ("no node",):
                found[name].append((now - last[0], writes - last[1]))
        before, last = writing, (now, writes)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=10_000_000)
    parser.add_argument("--snapshots", type=int, default=2)
    parser.add_argument("--log-size", default="2gb", help="snapshot-log-size, which must leave time between the snapshots")
    parser.add_argument("--binary", default="target/release/quorate")
    args = parser.parse_args()
    build_load()
    with workspace() as directory:
        start_quorate(args.binary, directory, more=lambda _: ["--set", f"snapshot-log-size={args.log_size}"])
        fill(leader_port(), args.keys)
        leader, ending = leader_port(), threading.Event()

        def write() -> None:
            while not ending.is_set():
                Load(request("set"), pipeline=16, keys=args.keys).run(LOAD_SECONDS, leader)

        (writer := threading.Thread(target=write)).start()
        try:
            found = sample(leader, args.snapshots)
        finally:
            ending.set()
            writer.join()
    seconds = {name: sum(took for took, _ in intervals) for name, intervals in found.items()}
    rates = {name: sum(writes for _, writes in intervals) / seconds[name] for name, intervals in found.items()}
    table(f"{args.keys:,} keys:", ["snapshot on"], ["seconds", "`SET`/s", "share of the usual rate"])
    for name, rate in rates.items():
        row(name, round(seconds[name]), round(rate), f"{rate / rates['no node']:.2f}")


if __name__ == "__main__":
    main()
