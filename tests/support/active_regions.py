"""Groups of active-active regions."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from link import Link

from support.cluster import Cluster, Node, eventually
from support.resp_client import Connection, ErrorReply, as_map

SECRET = "region-secret=a secret of the regions"
LIBRARY = "#!lua name=shop\nredis.register_function('take', function(keys) return redis.call('DECR', keys[1]) end)"


@pytest.fixture
def region(make_cluster: Callable[..., Cluster]) -> Iterator[Callable[..., Any]]:
    """Starts a cluster that can become a region, and returns its first node. Other regions reach it through `node.link`."""
    links = []

    def start(name: str, *more: str, nodes: int = 1) -> Any:
        cluster = make_cluster([SECRET, f"region={name}", "shard-logs=shared", "write-timeout=30000", *more]).start(nodes)
        node = cluster.nodes[0]
        node.cluster = cluster
        if nodes == 1:
            node.link = Link(node.port, delay=0.005)
            links.append(node.link)
            node.args += ["--set", f"region-addresses={node.link.address}"]
            node.call("CONFIG", "SET", "region-addresses", node.link.address)
        return node

    yield start
    for link in links:
        link.cut()


def order(node: Node, *words: object) -> Any:
    return eventually(lambda: node.call("QUORATE", "REGION", *words, timeout=60), f"{words} succeeds", timeout=60)


def group(east: Node, *others: Node) -> None:
    """All regions write all keys, except that east is the home of `home:`."""
    for other in others:
        order(other, "JOIN", f"127.0.0.1:{east.port}")
    order(east, "WRITERS", "home:", "east")
    order(east, "WRITERS", "", *states(east))


def states(node: Node) -> dict[str, str]:
    return {row["name"]: row["state"] for row in map(as_map, node.call("QUORATE", "REGION", "STATUS"))}


def merge(*nodes: Node) -> None:
    for node in nodes:
        assert node.call("QUORATE", "REGION", "WAIT", len(nodes) - 1, 60_000, timeout=70) == len(nodes) - 1


def refused(target: Node | Connection, text: str, *args: object) -> None:
    with pytest.raises(ErrorReply, match=text):
        target.call(*args)
