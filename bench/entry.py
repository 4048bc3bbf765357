#!/usr/bin/env python3
"""CPU time per log entry of three nodes, and SET latency, for several binaries. Prints medians and their ratios to the first binary as Markdown.

    bench/entry.py BASE [OTHER...]

All clusters run at once and are measured in interleaved rounds. The clients send SET to the leader without pipelining. CPU times are sums
over the three nodes: in total, and for the main thread (`node`), the log thread (`disk-log`) and all other threads.
"""

import argparse
from functools import partial

from lib.generator import Load, build_load, fill, request
from lib.load import against, in_turn, row, table
from lib.servers import info, workspace
from lib.sharded import Cluster, add_options

CLIENTS = (1, 50)
COLUMNS = ["CPU µs per entry", "`node`", "`disk-log`", "other", "p50 ms", "commands/s", "commands per entry"]


def applied(port: int) -> int:
    return int(info(port, "everything")["quorate_applied"])


def measure(cluster: Cluster, load: Load, seconds: float) -> list[float]:
    """The values of COLUMNS."""
    port = cluster.raft_leader()
    before = applied(port)
    result, used = load.run_with_cpu(seconds, [cluster.servers], port)
    entries = applied(port) - before
    cluster.servers.wait_until_idle()
    return [*(us / entries for us in (used.total, used.main, used.log, used.other)), result.p50, result.rps, result.requests / entries]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", nargs="+", metavar="BINARY", help="the first is the base of the ratios")
    parser.add_argument("--cores", type=int, default=1, help="of each node")
    add_options(parser, rounds=9, seconds=1)
    args = parser.parse_args()
    build_load()
    with workspace() as args.folder:
        clusters = [Cluster(argparse.Namespace(**vars(args), binary=binary), 3, 1, args.cores, logs="shared") for binary in args.binaries]
        for cluster in clusters:
            fill(cluster.raft_leader())
        table(f"Three nodes, `SET` without pipelining, `appendfsync {args.appendfsync}`:", ["clients", "binary"], COLUMNS)
        for clients in CLIENTS:
            load = Load(request("SET"), clients)
            found = in_turn(args.rounds, {n: partial(measure, cluster, load, args.seconds) for n, cluster in enumerate(clusters)})
            for n, binary in enumerate(args.binaries):
                row(clients, f"`{binary}`", *against(found[n], found[0]))


if __name__ == "__main__":
    main()
