#!/usr/bin/env python3
"""CPU time and wake-ups of three idle nodes, for several binaries and for etcd. Prints medians and their ratios to the first binary as Markdown.

All clusters run at once. The figures are those of an average node.
"""

import argparse
import os
import statistics
import time

from lib.load import against, row, table
from lib.servers import Servers, cpu_time, start_etcd, start_quorate, workspace

FIRST_PORT = 21_241
NODES = 3
SETTLING_SECONDS = 8


def wake_ups(servers: Servers) -> int:
    """How often the threads have got a CPU."""
    return sum(int((thread / "schedstat").read_text().split()[2]) for thread in servers.threads())


def measure(clusters: list[Servers], seconds: float) -> list[list[float]]:
    """For each cluster, the CPU milliseconds and the wake-ups per second."""
    before = [(cpu_time(servers), wake_ups(servers)) for servers in clusters]
    time.sleep(seconds)
    used = [(cpu_time(servers).since(cpu).total / 1000, wake_ups(servers) - woken) for servers, (cpu, woken) in zip(clusters, before, strict=True)]
    return [[figure / seconds / NODES for figure in figures] for figures in used]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", nargs="+", metavar="BINARY", help="the first is the base of the ratios")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=4)
    args = parser.parse_args()
    with workspace() as folder:
        clusters = []
        for number, binary in enumerate(args.binaries):
            os.mkdir(own := f"{folder}/{number}")
            clusters.append(start_quorate(binary, own, port=FIRST_PORT + NODES * number))
        clusters.append(start_etcd(folder, [])[0])
        time.sleep(SETTLING_SECONDS)
        rounds = [measure(clusters, args.seconds) for _ in range(args.rounds)]
    table("An idle node of three:", ["program"], ["CPU ms per second", "wake-ups per second"])
    medians = [[statistics.median(column) for column in zip(*own, strict=True)] for own in zip(*rounds, strict=True)]
    for name, figures in zip([*args.binaries, "etcd"], medians, strict=True):
        row(f"`{name}`", *against(figures, medians[0]))


if __name__ == "__main__":
    main()
