"""Nodes whose volumes return to older copies."""

import shutil

from support.cluster import Node, eventually


def start(*nodes: Node) -> None:
    for node in nodes:
        node.launch()
    for node in nodes:
        eventually(lambda node=node: node.call("DBSIZE") >= 0, "the node serves", timeout=90)


def revert(*nodes: Node) -> None:
    """Leaves the nodes stopped."""
    for node in nodes:
        node.kill()
    for node in nodes:
        shutil.rmtree(node.folder)
        shutil.copytree(f"{node.folder}.copy", node.folder)


def write(node: Node, prefix: str, count: int) -> None:
    for n in range(count):
        eventually(lambda n=n: node.call("SET", f"{prefix}:{n}", 1), "the write is acknowledged")
