"""Nodes that can require a password."""

from typing import Any

from support.cluster import Cluster, Node, eventually
from support.resp_client import Connection


def launch(cluster: Cluster, *args: object, password: str | None = None) -> Node:
    """A node by itself, which need not let everybody in."""
    node = cluster.add(*args, join=False)
    return wait_for(node, password)


def wait_for(node: Node, password: str | None) -> Node:
    def serves() -> Any:
        assert node.alive, node.log()[-2000:]
        with login(node, password) as connection:
            return connection.call("EXISTS", "x") == 0

    eventually(serves, f"{node} serves clients")
    return node


def login(node: Node, password: str | None = None, *, user: str = "default") -> Connection:
    connection: Connection = node.connect()
    if password:
        connection.call("AUTH", user, password)
    return connection
