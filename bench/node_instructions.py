#!/usr/bin/env python3
"""Instructions of a whole node with one core and one shard for a SET and a GET, from 50 clients with pipelines of 16.

Give the program to compare with first, and build both alike. Counted by callgrind, in all threads and without the kernel; medians of the rounds.
Needs valgrind and strace.
"""

import argparse
import re
import statistics
import subprocess
import tempfile
from pathlib import Path

from lib.load import row, table
from lib.servers import Servers, command, wait
from lib.valgrind import WITHOUT_PRCTL

PORT = 21_291
COMMANDS = 160_000


def count(binary: str, rounds: int, folder: Path) -> list[float]:
    servers = Servers()
    has_cores = "--cores" in subprocess.check_output([binary, "server", "--help"], text=True)
    node = [binary, "server", "--found", "--listen", f"127.0.0.1:{PORT}", "--data-dir", f"{folder}/data", *["--cores", "1"] * has_cores]
    servers.spawn([*WITHOUT_PRCTL, "valgrind", "--tool=callgrind", f"--callgrind-out-file={folder}/counts", *node], f"{folder}/log")
    wait(PORT, binary, lambda line: b"$-1" in command(line, "GET", "nothing"))

    def once(name: str) -> float:
        load = f"redis-benchmark -p {PORT} -q -c 50 -P 16 -r 10000 -n {COMMANDS} -t {name}"
        pid = servers.processes[0].pid
        for line in (f"callgrind_control --zero {pid}", load, f"callgrind_control --dump {pid}"):
            subprocess.run(line.split(), capture_output=True, check=True)
        dump = max(folder.glob("counts.*"), key=lambda file: int(file.suffix[1:]))
        return int(re.findall(r"^totals: (\d+)", dump.read_text(), re.MULTILINE)[0]) / COMMANDS

    once("set")
    return [statistics.median(once(name) for _ in range(rounds)) for name in ("set", "get")]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", nargs="+")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    table("Instructions for a command:", ["program"], ["`SET`", "`GET`"])
    found = []
    for binary in args.binaries:
        with tempfile.TemporaryDirectory(prefix="quorate-bench-") as folder:
            try:
                found.append(count(binary, args.rounds, Path(folder)))
            finally:
                Servers.stop_all()
        row(binary, *(f"{own:,.0f} ({own / first:.3f}×)" for own, first in zip(found[-1], found[0], strict=True)))


if __name__ == "__main__":
    main()
