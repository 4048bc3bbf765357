#!/usr/bin/env python3
"""Instructions of a node for a command: with ten times the unrelated state, and in a pipeline of ten times the length.

A ratio near 1 means that the cost does not depend on the size. Counted by callgrind, in all threads and without the kernel.
Needs valgrind and strace.
"""

import argparse
import re
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from lib.load import encode, row, table
from lib.servers import Servers, command, info, reply, wait
from lib.valgrind import WITHOUT_PRCTL

PORT = 21_292
# The measured commands of a scenario with state, each in its own log entry.
COMMANDS = 40
# `--check` fails above this ratio. Trees get one more level, and the node's timers run meanwhile.
RATIO_MAX = 1.5
# Callgrind makes a node about 50 times slower.
PATIENCE_SECONDS = 600
PATIENT_NODE = ["write-timeout=600000", "heartbeat-interval=2000", "election-timeout-min=10000", "election-timeout-max=15000"]


class Scenario(NamedTuple):
    """In a line, `#` stands for a number, `^` for `#`, and `~` for a space within a word. `;` separates commands."""

    name: str
    state: str
    measured: str
    size: int = 300
    # Each number gets its own connection, which blocks in this command.
    blocks: str = ""
    # Runs once, before the state is built.
    setup: str = ""


LIBRARY = "FUNCTION LOAD ^!lua~name=lib#\nredis.register_function('f#',function()~return~1~end)"
FIFTY_JOBS = [f"job#:{n}" for n in range(50)]
STATES = [
    Scenario("awaited jobs", ";".join(f"QADD q x ID {job}" for job in FIFTY_JOBS), "QADD q x", 10, "QWAIT q 0 " + " ".join(FIFTY_JOBS)),
    Scenario("readers of a group", "", "XADD s * f v", 50, "XREADGROUP GROUP g c# BLOCK 0 STREAMS s >", "XGROUP CREATE s g $ MKSTREAM"),
    Scenario("clients on a list", "", "RPUSH list x", 50, "BLPOP list 0"),
    Scenario("workers of a queue", "", "QADD q x", 50, "QPOP q 100000 BLOCK 0"),
    Scenario("jobs of a queue", "QADD q x;QADD q x;QPOP q 10000000", "QADD q x;QPOP q 100000;QINFO q;QINFO q LIST dead 0"),
    Scenario("timers", "QADD q# x DELAY 10000000", "SELECT 1;SET k v;FLUSHDB;SELECT 0"),
    Scenario("cache leases", "GETLEASE k# 10000000", "SELECT 1;FLUSHDB;SELECT 0;SET other# v"),
    Scenario("keys with a TTL", "SET k# v EX 10000;HSET h# f v;HEXPIRE h# 10000 FIELDS 1 f", "SET other# v EX 10000;DBSIZE"),
    Scenario("function libraries", LIBRARY, "FCALL f9 1 k;FCALL f9 2 a b", 100),
    Scenario("loaded scripts", "SCRIPT LOAD return~#", "EVAL return~1 2 a b"),
    Scenario("users", "ACL SETUSER user# on", "ACL SETUSER other &c#"),
    Scenario("ONCE sessions", "ONCE", "ONCE"),
]
PIPELINES = [
    Scenario("`SET`", "", "SET k# v", 200),
    Scenario("`QADD` to many queues", "", "QADD q# x", 200),
    Scenario("scripts on many queues", "", "EVAL return~redis.call('qadd',KEYS[1],'x') 1 q#", 200),
    Scenario("jobs with follow-ups", "", "QADD q x ID job#;QADD q x AFTER job#", 200),
    Scenario("transactions", "", "MULTI;INCR {#}a;INCR {#}b;EXEC", 200),
    Scenario("`GETLEASE`", "", "GETLEASE k# 10000000", 200),
]


def requests(lines: str, numbers: Iterable[int]) -> list[bytes]:
    texts = [text.replace("#", str(n)).replace("^", "#") for n in numbers for text in lines.split(";") if text]
    return [encode(*(word.replace("~", " ") for word in text.split(" "))) for text in texts]


class Node:
    """A node under callgrind, with one connection to it."""

    def __init__(self, binary: str, settings: Sequence[str], folder: Path) -> None:
        self.folder, servers = folder, Servers()
        node = [binary, "server", "--found", "--listen", f"127.0.0.1:{PORT}", "--data-dir", f"{folder}/data", "--cores", "1"]
        for setting in [*PATIENT_NODE, *settings]:
            node += ["--set", setting]
        servers.spawn([*WITHOUT_PRCTL, "valgrind", "--tool=callgrind", f"--callgrind-out-file={folder}/counts", *node], f"{folder}/log")
        wait(PORT, binary, lambda line: b"$-1" in command(line, "GET", "nothing"), PATIENCE_SECONDS)

        self.pid = servers.processes[0].pid
        self.socket = socket.create_connection(("127.0.0.1", PORT), PATIENCE_SECONDS)
        self.replies = self.socket.makefile("rb")

    def send(self, pipeline: Sequence[bytes]) -> None:
        self.socket.sendall(b"".join(pipeline))
        for _ in pipeline:
            reply(self.replies)

    def await_blocked(self, count: int) -> None:
        wait(PORT, "the blocked clients", lambda _: int(info(PORT, "clients")["blocked_clients"]) == count, PATIENCE_SECONDS)

    def instructions(self, pipelines: Iterable[Sequence[bytes]]) -> int:
        subprocess.run(["callgrind_control", "--zero", str(self.pid)], capture_output=True, check=True)
        for pipeline in pipelines:
            self.send(pipeline)
        subprocess.run(["callgrind_control", "--dump", str(self.pid)], capture_output=True, check=True)
        dump = max(self.folder.glob("counts.*"), key=lambda file: int(file.suffix[1:]))
        return int(re.findall(r"^totals: (\d+)", dump.read_text(), re.MULTILINE)[0])

    def clear(self) -> None:
        self.await_blocked(0)
        self.send(requests("FLUSHALL SYNC;SCRIPT FLUSH;FUNCTION FLUSH", [0]))
        # The freeing of one scenario's keys would count for the next.
        wait(PORT, "lazy freeing", lambda _: info(PORT, "memory")["lazyfree_pending_objects"] == "0", PATIENCE_SECONDS)

    def cost_with_state(self, scenario: Scenario, size: int) -> float:
        self.clear()
        self.send(requests(scenario.setup, [0]) + requests(scenario.state, range(size)))
        with ExitStack() as connections:
            blocked = requests(scenario.blocks, range(size))
            for request in blocked:
                connections.enter_context(socket.create_connection(("127.0.0.1", PORT), 60)).sendall(request)
            self.await_blocked(len(blocked))

            # The first command may do the work that the state has left.
            self.send(requests(scenario.measured, [COMMANDS]))
            return self.instructions(requests(scenario.measured, [n]) for n in range(COMMANDS)) / COMMANDS

    def cost_in_pipeline(self, scenario: Scenario, length: int) -> float:
        self.clear()
        return self.instructions([requests(scenario.measured, range(length))]) / length


def compare(node: Node, only: str) -> list[str]:
    """Prints both tables, and returns the scenarios whose cost grows."""
    growing = []
    for title, scenarios, cost in [("unrelated state", STATES, node.cost_with_state), ("pipeline", PIPELINES, node.cost_in_pipeline)]:
        table(f"Instructions for each number, by the size of the {title}:", [title], ["size", "at that size", "at ten times", "ratio"])
        for scenario in (scenario for scenario in scenarios if re.search(only, scenario.name)):
            small, large = cost(scenario, scenario.size), cost(scenario, 10 * scenario.size)
            row(scenario.name, scenario.size, f"{small:,.0f}", f"{large:,.0f}", f"{large / small:.2f}")
            if large > RATIO_MAX * small:
                growing.append(scenario.name)
    return growing


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help="a parameter of the node")
    parser.add_argument("--only", default="", metavar="REGEX", help="the scenarios to run")
    parser.add_argument("--check", action="store_true", help=f"fail if a ratio is above {RATIO_MAX}")
    args = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="quorate-bench-") as folder:
        try:
            growing = compare(Node(args.binary, args.set, Path(folder)), args.only)
        finally:
            Servers.stop_all()
    if args.check and growing:
        sys.exit(f"the cost grows with: {', '.join(growing)}")


if __name__ == "__main__":
    main()
