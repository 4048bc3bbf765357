#!/usr/bin/env python3
"""Jobs per second at a concurrency of 50: BullMQ on Redis without persistence and with `appendfsync always`, and the Node.js worker on three nodes.

    bench/jobs.py [--jobs 20000] [--rounds 3] [--binary target/release/quorate]
"""

import argparse
import shutil
import statistics
import subprocess
import tempfile
from pathlib import Path

from snapshot import Client, Node

PORT = 6441
PEERS = {"BullMQ, in memory": ["--save", ""], "BullMQ, appendfsync always": ["--appendonly", "yes", "--appendfsync", "always"]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--binary", default="target/release/quorate")
    args = parser.parse_args()
    folder = tempfile.mkdtemp(prefix="quorate-bench-")
    nodes: list[Node] = []
    peers = []
    try:
        sides: dict[str, tuple[str, int]] = {}
        for port, (name, options) in enumerate(PEERS.items(), PORT):
            line = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", *options]
            peers.append(subprocess.Popen(line, stdout=subprocess.DEVNULL, cwd=folder))
            sides[name] = ("bullmq", port)
        for number in range(3):
            nodes.append(Node(args.binary, folder, number, nodes[0].port if nodes else None, []))
        sides["Quorate"] = ("quorate", nodes[0].port)
        for _, port in sides.values():
            Client(port).call("PING")
        rates: dict[str, list[int]] = {name: [] for name in sides}
        for _ in range(args.rounds):
            for name, (side, port) in sides.items():
                line = ["node", str(Path(__file__).with_suffix(".mjs")), side, str(port), str(args.jobs)]
                done = subprocess.run(line, capture_output=True, text=True, check=True, timeout=300)
                rates[name].append(int(done.stdout))
        for name, each in rates.items():
            print(f"{name}: {statistics.median(each):.0f} jobs per second, of {each}")
        ratio = statistics.median(rates["Quorate"]) / statistics.median(rates["BullMQ, appendfsync always"])
        print(f"Quorate: {ratio:.2f} times BullMQ with appendfsync always")
    finally:
        for peer in peers:
            peer.terminate()
        for node in nodes:
            node.stop()
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
