"""Steps of the runbooks for active-active regions."""

from support.active_regions import merge, order, states
from support.backups import run
from support.cluster import Node, eventually


def at(node: Node) -> str:
    return f"127.0.0.1:{node.port}"


def assert_connected(*nodes: Node) -> None:
    """Writes get through in both directions, and so do forwarded commands."""
    for node in nodes:
        eventually(lambda node=node: node.call("SET", "home:probe", node.port, timeout=60), "the home answers", timeout=60)
        node.call("SET", f"probe:{node.port}", 1)
    merge(*nodes)
    assert all(node.call("DEL", f"probe:{other.port}") == 1 for node, other in zip(nodes, nodes[1:] + nodes[:1], strict=True))


def rejoin(node: Node, primary: Node) -> None:
    order(node, "JOIN", at(primary))
    order(primary, "WRITERS", "", *states(primary))


def replay(source: Node, target: Node) -> None:
    (file,) = source.folder.glob("lost-writes-*.resp")
    code, text = run("replay", file, "--addr", at(target))
    assert code == 0, text
