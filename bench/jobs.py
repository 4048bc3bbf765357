#!/usr/bin/env python3
"""Jobs per second of one worker on three nodes, beside another queue on one Redis.

    bench/jobs.py [--python] [--jobs 20000] [--rounds 3] [--binary target/release/quorate]

It compares the Node.js worker with BullMQ or, with --python, the Python workers with Celery. Celery gets a tenth of the jobs, to keep
the run short. `make tools` installs both.
"""

import argparse
import os
import shutil
import statistics
import subprocess
import tempfile
from pathlib import Path

from lib.probe import Client, Node
from lib.servers import REDIS

PORT = 6441
ROOT = Path(__file__).resolve().parent.parent
DURABLE, QUORATE = "Redis with appendfsync always", "three nodes"
PEERS = {"Redis in memory": ["--save", ""], DURABLE: ["--appendonly", "yes", "--appendfsync", "always"]}
# Each side is a worker and its server.
NODE_SIDES = [*(("bullmq", peer) for peer in PEERS), ("quorate", QUORATE)]
PYTHON_SIDES = [("celery-prefork", DURABLE), ("celery-threads", DURABLE), ("quorate-threads", QUORATE), ("quorate-asyncio", QUORATE)]


def measure(is_python: bool, worker: str, port: int, jobs: int) -> int:
    program = [f"{ROOT}/.venv/bin/python", f"{ROOT}/bench/jobs_python.py"] if is_python else ["node", f"{ROOT}/bench/jobs.mjs"]
    count = jobs // 10 if worker.startswith("celery") else jobs
    environment = os.environ | {"PYTHONPATH": f"{ROOT}/clients/python"}
    done = subprocess.run([*program, worker, str(port), str(count)], env=environment, capture_output=True, text=True, timeout=300)
    if done.returncode:
        raise SystemExit(f"{worker} has failed:\n{done.stderr}")
    return int(done.stdout.split()[-1])


def report(rates: dict[tuple[str, str], list[int]]) -> None:
    medians = {side: statistics.median(each) for side, each in rates.items()}
    best, peer = max((median, worker) for (worker, server), median in medians.items() if server == DURABLE)
    for (worker, server), median in medians.items():
        ratio = f"; {median / best:.2f} times {peer} on {DURABLE}" if server == QUORATE else ""
        print(f"{worker} on {server}: {median:.0f} jobs per second, of {rates[worker, server]}{ratio}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--python", action="store_true")
    parser.add_argument("--jobs", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--binary", default="target/release/quorate")
    args = parser.parse_args()
    folder = tempfile.mkdtemp(prefix="quorate-bench-")
    nodes: list[Node] = []
    peers = []
    try:
        ports: dict[str, int] = {}
        for port, (name, options) in enumerate(PEERS.items(), PORT):
            line = [REDIS, "--port", str(port), "--bind", "127.0.0.1", *options]
            peers.append(subprocess.Popen(line, stdout=subprocess.DEVNULL, cwd=folder))
            ports[name] = port
        for number in range(3):
            nodes.append(Node(args.binary, folder, number, nodes[0].port if nodes else None, []))
        ports[QUORATE] = nodes[0].port
        for port in ports.values():
            Client(port).call("PING")
        rates: dict[tuple[str, str], list[int]] = {side: [] for side in (PYTHON_SIDES if args.python else NODE_SIDES)}
        for _ in range(args.rounds):
            for (worker, server), each in rates.items():
                each.append(measure(args.python, worker, ports[server], args.jobs))
        report(rates)
    finally:
        for peer in peers:
            peer.terminate()
        for node in nodes:
            node.stop()
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
