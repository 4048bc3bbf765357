#!/usr/bin/env python3
"""How soon a node serves again that was stopped with many keys, beside Redis with its AOF, and the time that the disk needs to read them.

    bench/restart.py [--keys 5000000] [--rounds 3] [--binary target/release/quorate]
"""

import argparse
import shutil
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from lib.probe import PORT, Client, Node, encode
from lib.servers import REDIS

TOGETHER = 1000
VALUE = b"x" * 100


def fill(port: int, keys: int) -> None:
    client = Client(port)
    for begin in range(0, keys, TOGETHER):
        lines = [encode("SET", f"key:{number:09}", VALUE) for number in range(begin, min(begin + TOGETHER, keys))]
        client.sock.sendall(b"".join(lines))
        for _ in lines:
            client.reply()


class Redis:
    """With an append-only file, as it is by default."""

    def __init__(self, folder: str) -> None:
        self.port = PORT + 10
        argv = [REDIS, "--port", str(self.port), "--save", "", "--appendonly", "yes", "--dir", folder]
        self.process = subprocess.Popen(argv, stdout=subprocess.DEVNULL)

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait()


def restart_redis(keys: int, rounds: int) -> float:
    """Seconds, the median."""
    folder = tempfile.mkdtemp(prefix="quorate-bench-")
    redis = Redis(folder)
    took = []
    try:
        while True:
            try:
                fill(redis.port, keys)
                break
            except ConnectionRefusedError:
                time.sleep(0.1)
        while b"aof_rewrite_in_progress:1" in Client(redis.port).call("INFO", "persistence"):
            time.sleep(0.5)
        for _ in range(rounds):
            redis.stop()
            begin = time.monotonic()
            redis = Redis(folder)
            wait_ready(redis.port)
            took.append(time.monotonic() - begin)
    finally:
        redis.stop()
        shutil.rmtree(folder, ignore_errors=True)
    return statistics.median(took)


def wait_ready(port: int) -> None:
    while True:
        try:
            if Client(port).call("GET", "key:000000000").startswith(b"x"):
                return
        except OSError:
            pass
        time.sleep(0.005)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=5_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--binary", default="target/release/quorate")
    args = parser.parse_args()
    folder = tempfile.mkdtemp(prefix="quorate-bench-")
    node = Node(args.binary, folder, 0, None, [])
    try:
        fill(node.port, args.keys)
        rounds = []
        for _ in range(args.rounds):
            begin = time.monotonic()
            node.process.terminate()
            node.process.wait()
            stopped = time.monotonic()
            # Past the cache of the system, as after a restart of the machine.
            snapshot = max(Path(folder).rglob("*.snap"))
            subprocess.run(["dd", f"if={snapshot}", "of=/dev/null", "bs=4M", "iflag=direct"], check=True, stderr=subprocess.DEVNULL)
            read = time.monotonic()
            node = Node(args.binary, folder, 0, None, [])
            wait_ready(node.port)
            rounds.append((stopped - begin, read - stopped, time.monotonic() - read))
            print("stopped in {:.1f} s, the disk reads in {:.1f} s, served again after {:.1f} s".format(*rounds[-1]), flush=True)
        print("medians: {:.1f}, {:.1f}, {:.1f}".format(*map(statistics.median, zip(*rounds, strict=True))))
    finally:
        node.stop()
        shutil.rmtree(folder, ignore_errors=True)
    if shutil.which(REDIS):
        print(f"Redis serves again after {restart_redis(args.keys, args.rounds):.1f} s")


if __name__ == "__main__":
    main()
