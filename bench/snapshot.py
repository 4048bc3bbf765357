#!/usr/bin/env python3
"""What a snapshot costs a node that is full and under full write load (R9): pauses of a client, and memory.

A node (or three) is filled with 1 KB values, redis-benchmark overwrites them without end, and a client probes with PING
and SET all the while. The log grows until the node writes a snapshot of everything. The slowest probes during the
snapshot stand beside those of the same load before it, and the resident memory beside what it was before.

    bench/snapshot.py [--gb 5] [--nodes 1] [--binary target/release/quorate] [--dir FOLDER] [--json FILE] [--check]

With --check it fails if the bounds of R9 do not hold: 10 ms that a snapshot adds to the worst pause, and 1.3 times the memory.
Needs redis-benchmark, and twice the data in memory for each node and four times on disk.
"""
import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time

from lib.probe import PORT, VALUE_BYTES, Client, Node, Probe, fill

PAUSE_MS_MAX, MEMORY_FACTOR_MAX = 10.0, 1.3


def is_writing(client):
    return client.info("persistence")["rdb_bgsave_in_progress"] == "1"


def wait_for(condition, what, seconds):
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"not within {seconds} s: {what}")
        time.sleep(0.05)


def measure(args, folder):
    keys = int(args.gb * 1e9 / VALUE_BYTES)
    # Filling writes this much log; the snapshot comes a while into the load.
    log_bytes = int(keys * (VALUE_BYTES + 40) + args.before * 1e9)
    settings = [f"snapshot-log-size={log_bytes}", "log-keep-size=64mb"]
    nodes = []
    try:
        for number in range(args.nodes):
            nodes.append(Node(args.binary, folder, number, PORT if number else None, settings))
        begin = time.monotonic()
        fill(PORT, keys)
        filled = time.monotonic() - begin
        return under_load(args, nodes, keys) | {"keys": keys, "fill_seconds": round(filled, 1)}
    finally:
        for node in nodes[::-1]:
            node.stop()


def under_load(args, nodes, keys):
    watcher, probe = Client(PORT), Probe(PORT)
    time.sleep(2)
    benchmark = ["redis-benchmark", "-p", str(PORT), "-q", "-l", "-n", "1000000", "-t", "set", "-r", str(keys)]
    load = subprocess.Popen(
        benchmark + ["-d", str(VALUE_BYTES), "-c", "20", "-P", str(args.pipeline)],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        time.sleep(2)
        probe.start()
        begin = time.monotonic()
        resident = nodes[0].memory()[0]
        wait_for(lambda: is_writing(watcher), "a snapshot begins", 900)
        since, before = time.monotonic(), nodes[0].memory()[0]
        writes = int(watcher.info("stats")["quorate_writes"])
        nodes[0].forget_highest()
        wait_for(lambda: not is_writing(watcher), "the snapshot is written", 900)
        until, highest = time.monotonic(), nodes[0].memory()[1]
        writes = int(watcher.info("stats")["quorate_writes"]) - writes
        time.sleep(3)
    finally:
        load.kill()
        load.wait()
        probe.ending.set()
    added = lambda name: round(  # noqa: E731
        probe.between(since, until, name)["worst"][0] - probe.between(begin, since, name)["worst"][0], 2
    )
    return {
        "nodes": args.nodes,
        "load_average": os.getloadavg()[0],
        "seconds_before": round(since - begin, 1),
        "seconds_of_snapshot": round(until - since, 1),
        "writes_per_second_during": round(writes / (until - since)),
        "ping_ms": {"before": probe.between(begin, since, "PING"), "during": probe.between(since, until, "PING")},
        "set_ms": {"before": probe.between(begin, since, "SET"), "during": probe.between(since, until, "SET")},
        "added_to_the_worst_ms": {"ping": added("PING"), "set": added("SET")},
        "resident_gb": {
            "at_first": round(resident / 1e9, 2),
            "before": round(before / 1e9, 2),
            "highest": round(highest / 1e9, 2),
        },
        "memory_factor": round(highest / before, 3),
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--gb", type=float, default=5.0)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--pipeline", type=int, default=16)
    parser.add_argument("--before", type=float, default=2.0, help="GB written under load before the snapshot")
    parser.add_argument("--binary", default="target/release/quorate")
    parser.add_argument("--dir", help="where the data goes; removed afterwards")
    parser.add_argument("--json")
    parser.add_argument("--check", action="store_true")
    args = parser.parse_args()
    folder = tempfile.mkdtemp(prefix="quorate-snapshot-", dir=args.dir)
    try:
        result = measure(args, folder)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    print(json.dumps(result, indent=1))
    if args.json:
        with open(args.json, "w") as out:
            json.dump(result, out)
    worst = max(result["added_to_the_worst_ms"].values())
    if args.check and (worst > PAUSE_MS_MAX or result["memory_factor"] > MEMORY_FACTOR_MAX):
        sys.exit(f"beyond the bounds of R9: {worst} ms, {result['memory_factor']} times the memory")


if __name__ == "__main__":
    main()
