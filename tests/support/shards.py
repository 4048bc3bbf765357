"""The shards of a cluster, their groups, and their primaries in cluster mode."""

import collections
from typing import Any

from support.cluster import Cluster, Node, eventually
from support.resp_client import as_map

KEYS = sorted(f"key:{n}".encode() for n in range(300))


def shards(node: Node) -> list[dict[Any, Any]]:
    rows = node.call("QUORATE", "SHARDS")
    return [dict(zip(row[::2], row[1::2], strict=True)) for row in rows]


def grow(node: Node, count: int) -> None:
    assert node.call("QUORATE", "SHARDS", count) == "OK"
    eventually(lambda: node.status()["slots-to-move"] == 0, "all shards have their slots", timeout=120)
    assert len(shards(node)) == count


def rows(node: Node) -> list[dict[str, Any]]:
    return [as_map(shard) for shard in node.ask("QUORATE", "SHARDS")]


def groups(node: Node) -> dict[int, list[int]]:
    return {row["log"]: row["nodes"] for row in rows(node)}


def wait_groups(node: Node, count: int) -> None:
    def is_placed() -> bool:
        hosted = collections.Counter(sum(groups(node).values(), []))
        return sorted(groups(node)) == list(range(1, count + 1)) and list(hosted.values()) == [1] * 3 * count

    eventually(lambda: is_placed() and node.status()["slots-to-move"] == 0, f"there are {count} groups without a common node", timeout=90)


def call_whole(node: Node, *line: object) -> Any:
    """One command on a connection that sees the whole database."""
    with node.connect() as c:
        c.call("QUORATE", "REDIRECT", "OFF")
        return c.call(*line)


def wait_for_primaries(cluster: Cluster, count: int, shards: int | None = None) -> Any:
    """Until all nodes name the same primaries and redirect to them. Returns the primaries."""

    def owner_of(node: Node, slots: list[Any], key: bytes) -> Any:
        slot = node.call("CLUSTER", "KEYSLOT", key)
        return next(row[2][1] for row in slots if row[0] <= slot <= row[1])

    def redirects_all(node: Node, slots: list[Any]) -> bool:
        with node.connect() as c:
            replies = c.pipeline([("EXISTS", key) for key in KEYS[:30]])
        targets = [int(str(reply).rpartition(":")[2]) if str(reply).startswith("MOVED") else node.port for reply in replies]
        return targets == [owner_of(node, slots, key) for key in KEYS[:30]]

    def settled() -> object:
        slots, *others = (node.call("CLUSTER", "SLOTS") for node in cluster.running)
        primaries = [node for node in cluster.running if node.port in {row[2][1] for row in slots}]
        states = [node.info("replication") for node in cluster.running]
        is_balanced = all(state["quorate_slots_to_move"] == "0" and shards in (None, int(state["quorate_shards"])) for state in states)
        is_agreed = all(other == slots for other in others) and len(primaries) == count == len({row[2][1] for row in slots})
        return is_balanced and is_agreed and all(redirects_all(node, slots) for node in cluster.running) and primaries

    return eventually(settled, f"{count} primaries", timeout=120, interval=0.2)
