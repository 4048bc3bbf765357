#!/usr/bin/env python3
"""How fast `quorate import` brings a file into three nodes, beside redis-server loading the same file.

Both are timed from the start of the process: Redis until it answers, the import until all keys are acknowledged, which includes its check of
the file. Reading all keys back is timed apart. "strings" has values of 32 bytes; of "mixed", half are such strings, and a tenth each are
strings that expire, and hashes, lists, sets and sorted sets of five elements.

    bench/importing.py [--keys 1000000] [--rounds 3] [--shards 1] [--binary target/release/quorate] [--redis BINARY]
"""

import argparse
import os
import statistics
import subprocess
import tempfile
import time

from lib.servers import QUORATE_PORT, REDIS, REDIS_PORT, Servers, ask, command, start_quorate, start_redis, wait

STEP = 20_000
FILL = """
for n = tonumber(ARGV[1]), tonumber(ARGV[2]) - 1 do
    local key, v, kind = 'key:' .. n, redis.sha1hex(n):sub(1, 32), ARGV[3] == 'mixed' and n % 10 or 9
    if kind == 0 then redis.call('HSET', key, 'a', v, 'b', n, 'c', 'x', 'd', 'y', 'e', 'z')
    elseif kind == 1 then redis.call('RPUSH', key, v, n, 'x', 'y', 'z')
    elseif kind == 2 then redis.call('SADD', key, v, n, 'x', 'y', 'z')
    elseif kind == 3 then redis.call('ZADD', key, 1, v, 2, n, 3, 'x', 4, 'y', 5, 'z')
    elseif kind == 4 then redis.call('SET', key, v, 'EX', 86400)
    else redis.call('SET', key, v) end
end"""


def make_file(args: argparse.Namespace, folder: str, data: str) -> None:
    redis = start_redis(folder, count=1, binary=args.redis)
    for first in range(0, args.keys, STEP):
        ask(REDIS_PORT, "EVAL", FILL, "0", str(first), str(min(args.keys, first + STEP)), data)
    ask(REDIS_PORT, "SAVE")
    redis.stop()
    os.rename(f"{folder}/{REDIS_PORT}.rdb", f"{folder}/dump.rdb")


def redis_loads(args: argparse.Namespace, folder: str) -> float:
    line = [args.redis, "--port", str(REDIS_PORT), "--bind", "127.0.0.1", "--save", "", "--dir", folder]
    began = time.monotonic()
    with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as redis:
        try:
            assert any("Ready to accept" in said for said in redis.stdout or [])
            took = time.monotonic() - began
            assert b":%d\r" % args.keys in ask(REDIS_PORT, "DBSIZE")
            return took
        finally:
            redis.kill()


def quorate_imports(args: argparse.Namespace, folder: str) -> tuple[float, float]:
    """Seconds until all keys are there, and for verifying them."""
    with tempfile.TemporaryDirectory(dir=folder) as own:
        nodes = start_quorate(args.binary, own, more=lambda n: ["--shards", str(args.shards)] if n == 1 else [])
        settled = {b"quorate_shards:%d" % args.shards, b"quorate_slots_to_move:0"}
        wait(QUORATE_PORT, "the shards", lambda s: settled <= set(command(s, "INFO", "replication").split()))
        line = [args.binary, "import", f"{folder}/dump.rdb", "--into", f"127.0.0.1:{QUORATE_PORT}"]
        began = time.monotonic()
        with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as tool:
            times = {said.split()[0]: time.monotonic() for said in tool.stdout or []}
        assert tool.returncode == 0 and b":%d\r" % args.keys in ask(QUORATE_PORT, "DBSIZE")
        nodes.stop()
    return times["imported"] - began, times["verified"] - times["imported"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--shards", type=int, default=1)
    parser.add_argument("--binary", default="target/release/quorate")
    parser.add_argument("--redis", default=REDIS)
    args = parser.parse_args()
    for data in ("strings", "mixed"):
        with tempfile.TemporaryDirectory(prefix="quorate-bench-") as folder:
            try:
                make_file(args, folder, data)
                ratios = []
                for _ in range(args.rounds):
                    loads, (imports, verifies) = redis_loads(args, folder), quorate_imports(args, folder)
                    ratios.append(loads / imports)
                    print(f"{data}: Redis loads in {loads:.2f} s; imported in {imports:.2f} s, verified in {verifies:.2f} s more", flush=True)
                print(f"{data}: {args.keys} keys at {statistics.median(ratios):.2f} of the speed of Redis ({min(ratios):.2f} to {max(ratios):.2f})")
            finally:
                Servers.stop_all()


if __name__ == "__main__":
    main()
