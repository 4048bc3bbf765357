#!/usr/bin/env python3
"""Instructions of three nodes for one SET from a single client without pipelining, which is one log entry. Prints Markdown.

Give the program to compare with first, and build both alike. Counted by callgrind, in all threads and without the kernel; medians of the rounds.
The nodes run about fifty times slower than usual, so they have long Raft timeouts, and the count of idle nodes is subtracted. The SETs are
40 ms apart, so each one includes the message that tells the followers of its commit. Needs valgrind and strace.
"""

import argparse
import re
import shutil
import socket
import statistics
import subprocess
import time
from pathlib import Path

from lib.load import row, table
from lib.servers import Servers, command, start_quorate, workspace
from lib.valgrind import WITHOUT_PRCTL

PORT = 21_281
COMMANDS, SECONDS = 300, 12
TIMING = ["heartbeat-interval=1000", "election-timeout-min=4000", "election-timeout-max=6000", "write-timeout=60000"]


def start(binary: str, folder: str) -> Servers:
    def options(node: int) -> list[str]:
        # Otherwise the first node would listen for members of an existing cluster, for a time that grows with these timeouts.
        found = ["--found"] if node == 1 else []
        return [*found, "--cores", "1", *(word for setting in TIMING for word in ("--set", setting))]

    def callgrind(node: int) -> list[str]:
        return [*WITHOUT_PRCTL, "valgrind", "--tool=callgrind", f"--callgrind-out-file={folder}/counts{node}"]

    return start_quorate(binary, folder, more=options, before=callgrind, port=PORT)


def control(servers: Servers, action: str) -> None:
    subprocess.run(["callgrind_control", action, *(str(process.pid) for process in servers.processes)], capture_output=True, check=True)


def last_dump(folder: str, node: int) -> Path:
    return max(Path(folder).glob(f"counts{node}.*"), key=lambda file: int(file.suffix[1:]))


def instructions(servers: Servers, folder: str, commands: int) -> list[int]:
    """The count of each node during SECONDS, with this many SETs at equal intervals. The first node leads."""
    with socket.create_connection(("127.0.0.1", PORT), 60) as client:
        if b"role:master" not in command(client, "INFO", "replication"):
            raise SystemExit("the first node has lost its leadership")
        control(servers, "--zero")
        start = time.monotonic()
        for number in range(commands):
            time.sleep(max(0, start + SECONDS * number / commands - time.monotonic()))
            if (reply := command(client, "SET", f"key:{number:012}", "x" * 64)) != b"+OK\r\n":
                raise SystemExit(f"the leader replies {reply!r}")
        time.sleep(max(0, start + SECONDS - time.monotonic()))
        control(servers, "--dump")
    return [int(re.findall(r"^totals: (\d+)", last_dump(folder, node).read_text(), re.MULTILINE)[0]) for node in (1, 2, 3)]


def count_round(servers: Servers, folder: str) -> list[float]:
    """The instructions of each node for one SET."""
    idle = instructions(servers, folder, 0)
    return [(busy - without) / COMMANDS for busy, without in zip(instructions(servers, folder, COMMANDS), idle, strict=True)]


def count(binary: str, rounds: int, keep: Path | None) -> list[float]:
    """The instructions of all nodes, of the leader and of a follower."""
    with workspace(in_memory=True) as folder:
        servers = start(binary, folder)
        instructions(servers, folder, COMMANDS)
        found = [count_round(servers, folder) for _ in range(rounds)]
        if keep:
            for node, name in ((1, "leader"), (2, "follower")):
                shutil.copy(last_dump(folder, node), keep / f"{Path(binary).name}.{name}")
    return [statistics.median(column) for column in zip(*((sum(nodes), nodes[0], sum(nodes[1:]) / 2) for nodes in found), strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", nargs="+")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--keep", type=Path, metavar="DIRECTORY", help="where to keep the last profiles, for callgrind_annotate")
    parser.add_argument("--total", action="store_true", help="print only the count of all nodes, for the first program")
    args = parser.parse_args()
    if args.total:
        print(round(count(args.binaries[0], args.rounds, args.keep)[0]))
        return
    table("Instructions for one `SET` on three nodes:", ["program"], ["all nodes", "leader", "follower"])
    found = []
    for binary in args.binaries:
        found.append(count(binary, args.rounds, args.keep))
        row(binary, *(f"{own:,.0f} ({own / first:.3f}×)" for own, first in zip(found[-1], found[0], strict=True)))


if __name__ == "__main__":
    main()
