"""The ways out of a difference between the logs that their repair cannot remove."""

from collections.abc import Callable
from pathlib import Path

import pytest
from support.cluster import Cluster, Node, eventually
from support.resp_client import ErrorReply
from support.shards import grow

pytestmark = pytest.mark.extended

# Loading it takes about 100 MB.
LIBRARY = """#!lua name=large
local text = 'x'
for _ = 1, 26 do text = text .. text end
redis.register_function('f', function() return 1 end)
"""
# These keys are in different logs.
WRITE = ("MSET", "a", 1, "b", 2)
ADMIN_RULES = "on >secret ~* &* +@all"


@pytest.fixture
def node(make_cluster: Callable[..., Cluster]) -> Node:
    """A node whose second log cannot load the library."""
    node: Node = make_cluster(["shards=1", "shard-logs=separate"]).start(1).nodes[0]
    node.call("FUNCTION", "LOAD", LIBRARY, timeout=60)
    node.call("CONFIG", "SET", "script-memory-max", "64mb")
    grow(node, 2)
    eventually(lambda: "now have the shared state of log 0" in node.log(), "a repair has ended", timeout=60)
    with pytest.raises(ErrorReply, match="CLUSTERDOWN OUTDATED"):
        node.call(*WRITE, timeout=60)
    return node


@pytest.mark.parametrize(
    "remedy",
    ["FUNCTION DELETE large", "function flush", "CONFIG SET script-memory-max 1gb"],
)
def test_a_library_that_a_log_cannot_load_does_not_block_its_remedy(node: Node, remedy: str) -> None:
    assert node.call(*remedy.split()) == "OK"
    eventually(lambda: node.call(*WRITE) == "OK", "cross-shard writes work", timeout=60)


def start_with(node: Node, folder: Path, default_rules: str) -> None:
    (file := folder / "quorate.conf").write_text(f"user default {default_rules}\nuser admin {ADMIN_RULES}\n")
    node.terminate()
    node.args += ["--config", str(file)]
    node.launch()


def test_a_starting_node_sets_only_its_password_while_the_logs_differ(node: Node, tmp_path: Path) -> None:
    start_with(node, tmp_path, ADMIN_RULES)

    def users() -> object:
        with node.connect() as connection:
            connection.call("AUTH", "default", "secret")
            assert connection.call("SET", "a", 1) == "OK"
            return connection.call("ACL", "USERS")

    assert eventually(users, "the node serves", timeout=120) == [b"default"]


def test_a_starting_node_does_not_lock_the_operator_out(node: Node, tmp_path: Path) -> None:
    start_with(node, tmp_path, "off")
    eventually(lambda: "until this node has created its users" in node.log(), "the node waits", timeout=120)

    node.kill()
    del node.args[-2:]
    node.launch()
    eventually(lambda: node.call("FUNCTION", "FLUSH") == "OK", "the remedy works", timeout=60)
