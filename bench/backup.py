#!/usr/bin/env python3
"""What a backup costs the clients of the node that it is fetched from, which leads three nodes at half load.

The nodes are filled, which shows how much they take. Then half as many SETs a second go on without end, and a client probes with PING and
SET: for a while as it is, then while `quorate backup` runs, in turn.

    bench/backup.py [--gb 1] [--rounds 3] [--binary target/release/quorate]
"""

import argparse
import shutil
import statistics
import subprocess
import tempfile
import threading
import time

from lib.probe import VALUE_BYTES, Client, Node, Probe, encode, fill

TICK = 0.01


class Load(threading.Thread):
    """Sends SETs at a steady rate."""

    def __init__(self, port: int, keys: int, rate: float) -> None:
        super().__init__(daemon=True)
        self.client, self.keys, self.rate, self.ending = Client(port), keys, rate, threading.Event()

    def run(self) -> None:
        begin, sent = time.monotonic(), 0
        value = b"x" * VALUE_BYTES
        while not self.ending.is_set():
            due = int((time.monotonic() - begin) * self.rate) - sent
            if due > 0:
                self.client.sock.sendall(b"".join(encode("SET", f"key:{(sent + n) % self.keys:012}", value) for n in range(due)))
                for _ in range(due):
                    self.client.reply()
                sent += due
            time.sleep(TICK)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gb", type=float, default=1)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--binary", default="target/release/quorate")
    args = parser.parse_args()
    folder = tempfile.mkdtemp(prefix="quorate-bench-")
    # In memory, since real backups go to another machine's disk.
    backups = tempfile.mkdtemp(prefix="quorate-bench-", dir="/dev/shm")
    nodes: list[Node] = []
    try:
        for number in range(3):
            nodes.append(Node(args.binary, folder, number, nodes[0].port if nodes else None, []))
        keys, port = int(args.gb * 1e9 / VALUE_BYTES), nodes[0].port
        begin = time.monotonic()
        fill(port, keys)
        rate = keys / (time.monotonic() - begin) / 2
        load, probe = Load(port, keys, rate), Probe(port)
        load.start()
        probe.start()
        print(f"{keys} keys, {rate:.0f} SETs a second", flush=True)
        rounds = []
        for _ in range(args.rounds):
            marks = [time.monotonic()]
            time.sleep(10)
            marks.append(time.monotonic())
            line = [args.binary, "backup", "--addr", f"127.0.0.1:{port}", "--to", backups, "--keep", "2"]
            subprocess.run(line, check=True, stdout=subprocess.DEVNULL)
            marks.append(time.monotonic())
            rounds.append([probe.between(marks[at], marks[at + 1], name)["p99"] for name in ("PING", "SET") for at in (0, 1)])
            print(f"backup in {marks[2] - marks[1]:.1f} s; p99 in ms, without and with it: PING {rounds[-1][:2]}, SET {rounds[-1][2:]}", flush=True)
        median = [statistics.median(column) for column in zip(*rounds, strict=True)]
        print(f"medians: PING {median[:2]}, SET {median[2:]}")
        load.ending.set()
        probe.ending.set()
    finally:
        for node in nodes:
            node.stop()
        shutil.rmtree(folder, ignore_errors=True)
        shutil.rmtree(backups, ignore_errors=True)


if __name__ == "__main__":
    main()
