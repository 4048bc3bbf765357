"""Runs the compiled load generator (crates/resp/examples/load).

QUORATE_BENCH_LOAD names a ready binary. Without it, cargo builds one.
"""

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import NamedTuple

from lib.servers import CpuTime, Servers, call, cpu_time

ROOT = Path(__file__).resolve().parents[2]
# The generator replaces this text with the number of a random key.
NUMBER = "#" * 12
KEY = f"key:{NUMBER}"
KEY_COUNT = 100_000
VALUE_BYTES = 64
FILL_BATCH = 1000
TIMEOUT_SECONDS = 300


class Result(NamedTuple):
    """Requests per second, the number of requests, and latencies of a pipeline in milliseconds."""

    rps: float
    requests: int
    p50: float
    p99: float
    p999: float
    max: float


@cache
def build_load() -> str:
    """Returns the path of the generator, which is built at most once."""
    if ready := os.environ.get("QUORATE_BENCH_LOAD"):
        return ready
    subprocess.run(["cargo", "build", "--quiet", "--locked", "--release", "-p", "quorate-resp", "--example", "load"], check=True, cwd=ROOT)
    return str(ROOT / "target/release/examples/load")


@dataclass(frozen=True)
class Load:
    """A request, with ";" between its commands, and the options that plan.rs describes."""

    words: Sequence[str]
    clients: int = 50
    pipeline: int = 1
    wait: int = 0
    rate: int = 0
    keys: int = KEY_COUNT
    zipf: bool = False
    one_key: bool = False

    def run(self, seconds: float, *ports: int, etcd: bool = False) -> Result:
        """Divides the clients among the ports. An error reply ends the program."""
        [result] = self._run([f"{'etcd:' if etcd else ''}127.0.0.1:{port}" for port in ports], seconds)
        return result

    def run_in_turns(self, seconds: float, turn_seconds: float, *ports: int) -> list[Result]:
        """Each port gets all the clients, but only one port at a time. `seconds` is the time for all of them."""
        load = replace(self, clients=self.clients * len(ports))
        return load._run([f"127.0.0.1:{port}" for port in ports], seconds, turn_seconds)

    def _run(self, addresses: list[str], seconds: float, turn_seconds: float = 0) -> list[Result]:
        options = [f"{name.replace('_', '-')}={int(value)}" for name, value in vars(self).items() if name != "words"]
        argv = [build_load(), ",".join(addresses), f"seconds={seconds}", f"turn={turn_seconds}", *options, "--", *self.words]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=seconds + TIMEOUT_SECONDS)
        if done.returncode:
            sys.exit(f"{' '.join(argv)}: {done.stderr}")
        return [Result(**json.loads(line)) for line in done.stdout.splitlines()]

    def run_with_cpu(self, seconds: float, servers: Sequence[Servers], *ports: int) -> tuple[Result, CpuTime]:
        """Also returns the CPU time that the servers used."""
        build_load()  # The servers' CPU time during a build must not count.
        before = cpu_time(*servers)
        return self.run(seconds, *ports), cpu_time(*servers).since(before)


def request(name: str, size: int = VALUE_BYTES) -> list[str]:
    """A command on a random key, or one of the mixed requests that compare.py lists."""
    read, write = ["GET", KEY], ["SET", KEY, "x" * size]
    commands = {
        "get": [read],
        "set": [write],
        "mixed": [read] * 4 + [write] + [read] * 5,
        "set+get": [write, read],
        "set+publish": [write, ["PUBLISH", "changed", KEY]],
        "multi-get": [["MULTI"], read, read, ["EXEC"]],
        "eval_ro": [["EVAL_RO", "return redis.call('get', KEYS[1])", "1", KEY]],
    }[name.lower()]
    return [word for command in commands for word in (";", *command)][1:]


def numbered(word: str, number: int) -> str:
    """The word as the generator sends it for this key number."""
    return word.replace(NUMBER, str(number).zfill(len(NUMBER)))


def fill(port: int, keys: int = KEY_COUNT, size: int = VALUE_BYTES) -> None:
    """Sets every key that `request` can choose."""
    value = "x" * size
    for first in range(0, keys, FILL_BATCH):
        call(port, "MSET", *(word for n in range(first, min(first + FILL_BATCH, keys)) for word in (numbered(KEY, n), value)))
