#!/usr/bin/env python3
"""What it costs when a cluster changes: nodes with one core each, under 10 clients that send SET. Ratios within this run, as Markdown.

    move     all slots of a shard go to another one
    replace  a voter is killed, and a learner gets its vote
    witness  the third voter has data, or is a witness
    guest    a node holds the shard of the keys, or does not; and a copy of it is replaced
    proxy    clients connect to the leader, or to a proxy; which reads change their node when another one comes
"""

import argparse
import json
import re
import socket
import time
import urllib.request
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from lib.load import Group, Request, against, drive, encode, in_turn, row, table, waits
from lib.servers import command, wait
from lib.sharded import KEYS, PORTS, Cluster, run_parts

CLIENTS = 10
VALUE = "v" * 1000
COLUMNS = ["commands/s", "p99 ms", "longest wait, ms"]


def megabytes(count: int) -> Iterator[list[str]]:
    return ([f"data:{mb}:{n}" for n in range(1000)] for mb in range(count))


def fill(cluster: Cluster, count: int) -> None:
    for keys in megabytes(count):
        cluster.call("MSET", *(word for key in keys for word in (key, VALUE)))


def until(cluster: Cluster, seconds: float, is_over: Callable[[], bool]) -> tuple[float, list[float]]:
    """How long it takes under load, in steps of so many seconds, and the COLUMNS."""
    group, begun = Group(CLIENTS, cluster.pipelines("SET", 1)), time.monotonic()
    times: list[float] = []
    while not times or not is_over():
        times += waits(seconds, 0, group)[0]
    took = time.monotonic() - begun
    times.sort()
    return took, [len(times) / took, times[len(times) * 99 // 100] * 1000, times[-1] * 1000]


def move(args: argparse.Namespace) -> None:
    cluster = Cluster(args, 3, 2)

    def move_all(to: int) -> tuple[float, list[float]]:
        cluster.call("QUORATE", "SLOTS", "MOVE", "0-16383", "TO", str(to))
        return until(cluster, 1, lambda: cluster.call("QUORATE", "REBALANCE", "STATUS")[3] == 0)

    cluster.call("CONFIG", "SET", "move-rate", args.move_rate)
    # During the move, the clients' keys are in two logs, too.
    _, before = until(cluster, 3 * args.seconds, lambda: True)
    move_all(0)
    fill(cluster, args.megabytes)
    cluster.call("SAVE")
    took, during = move_all(1)
    lost = sum(value != VALUE for keys in megabytes(args.megabytes) for value in cluster.call("MGET", *keys))
    table(f"{args.megabytes} MB in values of 1 kB move in {took:.0f} s; {lost} are lost:", [""], COLUMNS)
    row("two logs at rest", *against(before, before))
    row("meanwhile", *against(during, before))


def replace(args: argparse.Namespace) -> None:
    cluster = Cluster(args, 4, 1)
    cluster.call("CONFIG", "SET", "replace-after", "5")
    _, before = until(cluster, args.seconds, lambda: True)
    cluster.servers.processes[2].kill()
    took, during = until(cluster, 0.2, lambda: "follower" in cluster.call("QUORATE", "NODE", "LIST")[3])
    table(f"With `replace-after 5` a learner votes {took:.1f} s after a follower is killed:", [""], COLUMNS)
    row("before", *against(before, before))
    row("meanwhile", *against(during, before))


def witness(args: argparse.Namespace) -> None:
    clusters = {role: Cluster(args, 3, 1, last_role=role) for role in ("data", "witness")}
    found = in_turn(args.rounds, {role: partial(drive, args.seconds, Group(CLIENTS, each.pipelines("SET", 1))) for role, each in clusters.items()})
    title = f"The third voter, and what it holds of the machine's memory with {args.megabytes // 4} MB of data:"
    table(title, ["role"], ["commands/s", "p50 ms", "p99 ms", "MB"])
    for role, cluster in clusters.items():
        fill(cluster, args.megabytes // 4)
        status = Path(f"/proc/{cluster.servers.processes[2].pid}/status").read_text()
        found[role].append(int(re.findall(r"VmRSS:\s*(\d+)", status)[0]) / 1000)
        row(role, *against(found[role], found["data"]))


def compare(args: argparse.Namespace, title: str, ports: dict[str, int], keys: list[str]) -> None:
    """The same commands at several ports, against the first."""
    table(title, ["command", "at"], ["requests/s", "p50 ms", "p99 ms"])
    for name, more, length in [("GET", [], 1), ("SET", ["x"], 1), ("GET", [], 16), ("SET", ["x"], 16)]:
        parts = [b"".join(encode(name, key, *more) for key in keys[n : n + length]) for n in range(2000)]
        groups = {at: Group(CLIENTS, [Request({port: part}, length * (2 - len(more))) for part in parts]) for at, port in ports.items()}
        found = in_turn(args.rounds, {at: partial(drive, args.seconds, group) for at, group in groups.items()})
        for at in ports:
            row(f"{length} × {name}", at, *against(found[at], found[next(iter(ports))]))


def guest(args: argparse.Namespace) -> None:
    cluster = Cluster(args, 4, 2)

    def holders() -> list[int]:
        return list(cluster.shards()[1]["nodes"])

    cluster.fill()
    cluster.call("CONFIG", "SET", "shard-placement", "spread", "replace-after", "5")
    until(cluster, 3, lambda: holders() == [1, 2, 3])
    compare(args, "Keys of one shard:", {"a follower": cluster.ports[2], "a guest": cluster.ports[3]}, cluster.keys[1])
    fill(cluster, args.megabytes // 2)
    _, before = until(cluster, args.seconds, lambda: True)
    cluster.servers.processes[2].kill()
    took, during = until(cluster, 0.2, lambda: holders() == [1, 2, 4])
    table(f"With `replace-after 5` the guest holds {args.megabytes // 4} MB and votes {took:.1f} s after a follower is killed:", [""], COLUMNS)
    row("before", *against(before, before))
    row("meanwhile", *against(during, before))


def proxy(args: argparse.Namespace) -> None:
    cluster, port = Cluster(args, 5, 1), next(PORTS)
    argv = [args.binary, "proxy", "--listen", f"127.0.0.1:{port}", "--cluster", f"127.0.0.1:{cluster.port}", "--balance", "consistent-hash"]
    cluster.servers.spawn(argv, f"{args.folder}/proxy.log")
    wait(port, "the proxy", lambda s: b"PONG" in command(s, "PING"))
    cluster.fill()

    def reads() -> set[tuple[int, int]]:
        with urllib.request.urlopen(f"http://127.0.0.1:{port + 3000}/status", timeout=10) as answer:
            return {(node["id"], node["reads"]) for node in json.load(answer)["nodes"]}

    def places(word: str) -> Iterator[int]:
        cluster.call("QUORATE", "NODE", word, "5")
        time.sleep(1)
        with socket.create_connection(("127.0.0.1", port)) as line:
            command(line, "READONLY")
            for key in KEYS[:2000]:
                before = reads()
                command(line, "GET", key)
                while not (grown := reads() - before):
                    time.sleep(0.001)
                yield grown.pop()[0]

    moved = [new for old, new in zip(list(places("DRAIN")), places("RESUME"), strict=True) if old != new]
    print(f"\nA fourth follower comes: {len(moved) / 20:.1f} % of 2,000 keys change their node, {len(moved) - moved.count(5)} of them to an old one.")
    for process in cluster.servers.processes[3:5]:
        process.kill()
    compare(args, "The hop, with three nodes:", {"the leader": cluster.leaders[0], "a proxy": port}, KEYS)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--move-rate", default="1gb")
    parts = {"move": move, "replace": replace, "witness": witness, "guest": guest, "proxy": proxy}
    run_parts(parser, parts, ",".join(parts), 2)


if __name__ == "__main__":
    main()
