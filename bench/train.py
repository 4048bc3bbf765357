#!/usr/bin/env python3
"""The training workload for profile-guided optimization: see deploy/optimize.

The compiler optimizes code that never runs here for size. Add a feature to this workload if its speed matters.
"""

import argparse

from lib.families import ROWS, R
from lib.generator import KEY, NUMBER, Load, fill, request
from lib.regions import Group
from lib.servers import QUORATE_PORT, call, leader_port, start_quorate, workspace
from lib.sharded import Cluster

MIXES = ("set", "get", "mixed", "set+get", "set+publish", "multi-get", "eval_ro")
TRANSACTION = ["MULTI", ";", *request("set"), ";", "INCR", f"count:{NUMBER}", ";", "EXEC"]
JOBS = ["QADD", "jobs", "payload", ";", "QPOP", "jobs", "30000"]


def common(port: int, seconds: float) -> None:
    for words in (*map(request, MIXES), TRANSACTION):
        for clients, pipeline in ((1, 1), (50, 1), (50, 16)):
            Load(words, clients, pipeline).run(seconds, port)


def data_types(port: int, seconds: float) -> None:
    members = [str(n * 1.5) for n in range(200)]
    for command, key in (("RPUSH", "list100"), ("SADD", "set100"), ("SADD", "set1000"), ("HSET", "hash100"), ("PFADD", "hll2")):
        call(port, command, key, *members)
    call(port, "XGROUP", "CREATE", "stream", "g", "0", "MKSTREAM")
    call(port, "SETBIT", "bits", "99999", "1")
    call(port, "GEOADD", "places", *(word for n in range(100) for word in (str(14 + n / 50), "37", f"place:{n}")))
    for words in (*(row[2] for row in ROWS), JOBS, ["SCAN", "0"], ["DUMP", KEY], request("set", 10_000)):
        Load([word.replace(R, NUMBER) for word in words], clients=8, pipeline=8, keys=2000).run(seconds, port)


def three_nodes(args: argparse.Namespace) -> None:
    servers = start_quorate(args.binary, args.folder)
    ports, leader = range(QUORATE_PORT, QUORATE_PORT + 3), leader_port()
    fill(leader)
    # The compiler goes by counts, and code that runs once per entry or per request has few of them in a pipeline.
    for name, clients, share in (("set", 1, 60), ("set", 50, 20), ("get", 1, 5), ("get", 200, 10)):
        Load(request(name), clients).run(share * args.seconds, leader)
    common(leader, args.seconds)
    common(next(port for port in ports if port != leader), args.seconds / 2)
    data_types(leader, args.seconds)
    for port in ports:
        call(port, "BGSAVE")
    Load(request("set"), pipeline=16).run(10 * args.seconds, leader)
    servers.stop()


def restart(args: argparse.Namespace) -> None:
    for _ in range(2):
        servers = start_quorate(args.binary, args.folder, 1, lambda _: ["--set", "appendfsync=everysec"])
        fill(QUORATE_PORT)
        call(QUORATE_PORT, "SAVE")
        common(QUORATE_PORT, args.seconds / 4)
        servers.stop()


def shards(args: argparse.Namespace) -> None:
    common(Cluster(args, nodes=3, shards=3).port, args.seconds)


def regions(args: argparse.Namespace) -> None:
    group = Group(args)
    Load(request("set"), pipeline=4).run(5 * args.seconds, *group.ports)
    group.rest()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", help="an instrumented binary")
    parser.add_argument("--seconds", type=float, default=0.25, help="the duration of a typical load")
    parser.set_defaults(appendfsync="always")
    args = parser.parse_args()
    # `shards` is last, because it leaves its log layout in the environment.
    for part in (three_nodes, restart, regions, shards):
        with workspace() as args.folder:
            part(args)


if __name__ == "__main__":
    main()
