"""Two regions of real nodes. The `east` nodes come first."""

from support.cluster import Cluster, Node, eventually
from support.resp_client import as_map


def start_regions(cluster: Cluster, count: int, *options: str) -> tuple[list[Node], list[Node]]:
    """Starts the primary region `east` and its standby `west`, with `count` nodes each."""
    cluster.settings.append("shard-logs=shared")
    for region in ("east", "west"):
        for _ in range(count):
            cluster.add("--region", region, *options).wait_answers()
        cluster.wait_voters(count)
    return cluster.nodes[:count], cluster.nodes[count:]


def regions(node: Node) -> dict[str, dict[str, object]]:
    """QUORATE REGION, by name."""
    return {row["name"]: row for row in map(as_map, node.call("QUORATE", "REGION"))}


def confirmed(node: Node, *command: object) -> object:
    """Executes a write, and waits until the standby region has stored it."""
    with node.connect(timeout=60) as connection:
        reply = connection.call(*command)
        assert connection.call("QUORATE", "REGION", "WAIT", 1, 50_000) == 1
    return reply


def order(node: Node, action: str, region: str) -> object:
    """Repeats a switchover or a takeover that a busy machine has refused."""
    return eventually(lambda: node.call("QUORATE", "REGION", action, region, timeout=60), f"{action} succeeds", timeout=60)
