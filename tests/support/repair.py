"""Damage to the log of a node, which makes it a recovering voter."""

from pathlib import Path

from support.cluster import Node, eventually
from support.endpoints import http

KEYS = 200


def fill(node: Node, count: int = KEYS, size: int = 500) -> None:
    with node.connect() as connection:
        for n in range(count):
            assert connection.call("SET", f"k:{n}", f"<{n}>".ljust(size, "v")) == "OK"


def place_of(node: Node, text: bytes) -> tuple[Path, int]:
    """The segment and the offset at which a node's log has `text`."""
    return next((path, at) for path in sorted(node.folder.glob("log/*.log")) if (at := path.read_bytes().find(text)) >= 0)


def erase_sector(node: Node, text: bytes) -> None:
    """Zeroes the part of a stopped node's log around `text`, with the header of its entry."""
    path, at = place_of(node, text)
    with path.open("r+b") as file:
        file.seek(at - 2048)
        file.write(bytes(4096))


def restart_as_recovering_voter(node: Node, text: bytes) -> None:
    """The node must cut its log at `text`. It then stays a recovering voter for an election timeout, which outlasts the test."""
    node.kill()
    erase_sector(node, text)
    node.args += ["--set", "election-timeout-min=299999", "--set", "election-timeout-max=300000", "--set", "write-timeout=600000"]
    node.restart()
    assert "the log was cut there" in node.log()
    eventually(lambda: "does not vote in shard" in http(node, "/health/ready")[1], "only its vote keeps it from being ready")
    eventually(lambda: node.status()["failures-to-spare"] == 0, "it leaves itself out")
