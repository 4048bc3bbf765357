#!/usr/bin/env python3
"""What each of a database's bad moments costs its clients: the p99.9 of SET at half load, with and without it.

    bench/tails.py [--only snapshot,expiry] [--nodes 3] [--rounds 3] [--disk 0.3] [--binary target/release/quorate]

50 clients are offered half of what the nodes can do. All files are in memory, and each fsync takes as long as --disk says (0: the real disk),
so that what is seen is the nodes' own. The leader is measured. With one node, nobody else takes the CPUs from it.
"""

from __future__ import annotations

import argparse
import os
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from lib.generator import Load, build_load, request
from lib.probe import Client, encode
from lib.servers import QUORATE_PORT, Servers, leader_port, slow_disk, start_quorate, workspace

KEYS = 1_000_000
MEMBERS = 2_000_000
TOGETHER = 2000
SECONDS = 4.0
VALUE = b"x" * 100


@dataclass
class Cluster:
    binary: str
    folder: str
    disk: float
    sets: list[str]
    servers: Servers = field(default_factory=Servers)
    expire_at: int = 0
    missing: int = 0

    def leader(self) -> Client:
        return Client(leader_port())

    def follower(self) -> int:
        """The index of one."""
        return next(n for n in range(3) if QUORATE_PORT + n != leader_port())


Event = Callable[[Cluster], None]


def send(client: Client, commands: Iterator[bytes]) -> None:
    """In pipelines."""
    batch: list[bytes] = []
    for command in commands:
        batch.append(command)
        if len(batch) == TOGETHER:
            client.sock.sendall(b"".join(batch))
            for _ in batch:
                client.reply()
            batch.clear()
    client.sock.sendall(b"".join(batch))
    for _ in batch:
        client.reply()


def fill(cluster: Cluster, *more: str) -> None:
    send(cluster.leader(), (encode("SET", f"filled:{n}", VALUE, *more) for n in range(KEYS)))


def nothing(_cluster: Cluster) -> None:
    pass


def snapshot(cluster: Cluster) -> None:
    cluster.leader().call("BGSAVE")


def prepare_expiry(cluster: Cluster) -> None:
    cluster.expire_at = int(time.time() * 1000) + 40_000
    fill(cluster, "PXAT", str(cluster.expire_at))


def wait_for_expiry(cluster: Cluster) -> None:
    """The load begins so that the keys expire in its midst."""
    time.sleep(max(0.0, cluster.expire_at / 1000 - time.time() - SECONDS / 2))


def prepare_set(cluster: Cluster) -> None:
    members = (encode("SADD", "large", *(f"member-{n}" for n in range(begin, begin + 100))) for begin in range(0, MEMBERS, 100))
    send(cluster.leader(), members)


def delete(cluster: Cluster) -> None:
    cluster.leader().call("DEL", "large")


def stop_follower(cluster: Cluster) -> None:
    """It misses what is written now."""
    cluster.missing = cluster.follower()
    process = cluster.servers.processes[cluster.missing]
    process.terminate()
    process.wait()
    fill(cluster)


def start_follower(cluster: Cluster) -> None:
    n = cluster.missing + 1
    # It would have a machine of its own, and does not take the CPUs from those that serve.
    argv = ["nice", "-n", "19", *slow_disk(cluster.disk), cluster.binary, "server", "--listen", f"127.0.0.1:{QUORATE_PORT + n - 1}"]
    argv += ["--data-dir", f"{cluster.folder}/q{n}"]
    cluster.servers.spawn(argv, f"{cluster.folder}/q{n}.log")


@dataclass
class Moment:
    what: str
    happens: Event = nothing
    prepare: Event = nothing
    wait: Event = nothing
    sets: tuple[str, ...] = ()
    slow_node: float = 0


MOMENTS = {
    "snapshot": Moment("a snapshot of a million keys", snapshot, fill),
    "segment": Moment("the log begins a new segment twice a second", sets=("segment-size=1mb",)),
    "expiry": Moment("a million keys expire in one moment", nothing, prepare_expiry, wait_for_expiry),
    "del": Moment("DEL of a set of two million members", delete, prepare_set),
    "catching-up": Moment("a follower comes back that has missed a million writes", start_follower, stop_follower),
    "slow-follower": Moment("the disk of a follower takes 30 ms for each fsync", slow_node=30),
}


@contextmanager
def cluster(args: argparse.Namespace, moment: Moment) -> Iterator[Cluster]:
    # To reserve room in memory means to write zeros: the less at once the better. A disk does it in no time.
    sets = [word for value in ("appendfsync=always", *(moment.sets or ("segment-size=8mb",))) for word in ("--set", value)]
    with workspace(in_memory=bool(args.disk)) as folder:
        found = Cluster(args.binary, folder, args.disk, sets)
        found.servers = start_quorate(
            args.binary,
            folder,
            args.nodes,
            more=lambda _: sets,
            before=lambda n: slow_disk(moment.slow_node if n == 3 and moment.slow_node else args.disk),
        )
        yield found


def measure(args: argparse.Namespace, moment: Moment, rate: int) -> tuple[float, float]:
    """The p99.9 and the slowest of all."""
    with cluster(args, moment) as nodes:
        moment.prepare(nodes)
        load, port = Load(request("SET"), rate=rate), leader_port()
        load.run(1, port)
        moment.wait(nodes)
        event = threading.Timer(SECONDS / 3, moment.happens, [nodes])
        event.start()
        found = load.run(SECONDS, port)
        event.join()
        return found.p999, found.max


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", help="these, separated by commas")
    parser.add_argument("--nodes", type=int, default=3, choices=(1, 3))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--disk", type=float, default=0.3)
    parser.add_argument("--binary", default="target/release/quorate")
    args = parser.parse_args()
    build_load()
    quiet = Moment("nothing")
    with cluster(args, quiet):
        rate = round(Load(request("SET")).run(2, leader_port()).rps / 2)
    print(f"{rate} SET a second\n\n| while | p99.9 ms | slowest ms |\n|---|---:|---:|")
    alone = ("snapshot", "segment", "expiry", "del")
    names = args.only.split(",") if args.only else alone if args.nodes == 1 else MOMENTS
    for moment in [quiet, *(MOMENTS[name] for name in names)]:
        rounds = [measure(args, moment, rate) for _ in range(args.rounds)]
        slow, slowest = (statistics.median(column) for column in zip(*rounds, strict=True))
        print(f"| {moment.what} | {slow:.1f} | {slowest:.1f} |", flush=True)


if __name__ == "__main__":
    os.chdir(os.path.join(os.path.dirname(os.path.abspath(__file__)), ".."))
    main()
