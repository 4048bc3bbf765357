"""What an operator sees, and can do, after the volumes of some members were restored without a recovery."""

import re
import shutil

import pytest
from backups import run
from cluster import eventually
from test_groups import groups
from test_identity import ends
from test_reverted_volumes import revert, start, write

pytestmark = pytest.mark.slow_elections


def copy_running(*nodes):
    """Copies the volumes without a restart, so that the copies lack no run."""
    for node in nodes:
        node.stop()
    for node in nodes:
        shutil.copytree(node.folder, f"{node.folder}.copy")
    for node in nodes:
        node.cont()


def warns(node, text):
    return text in run("status", "--addr", f"{node.host}:{node.port}")[1]


def test_status_names_a_follower_with_a_short_log(make_cluster):
    cluster = make_cluster(["shards=1"]).start(3)
    node = cluster.others(cluster.leader())[0]
    copy_running(node)
    write(node, "later", 5)
    revert(node)
    node.launch()
    eventually(lambda: warns(cluster.others(node)[0], "comes back with less"), "status warns")


def test_a_node_that_joined_after_the_copies_is_reported_and_can_be_recovered(make_cluster):
    cluster = make_cluster(["shards=1"]).start(3)
    restored = list(cluster.nodes)
    copy_running(*restored)
    newer = cluster.add("--rejoin")
    write(newer, "later", 20)
    newer.terminate()
    revert(*restored)
    start(*restored)

    newer.launch()
    assert ends(newer) == 3
    assert list(newer.folder.glob("lost-writes-*.resp"))
    eventually(lambda: warns(restored[0], "has stopped with another history"), "status warns")

    for node in restored:
        node.kill()
    code, text = run("recover", "--data-dir", newer.folder, "--accept-loss", "--yes", "--replace")
    assert code == 0, text
    start(newer)
    assert newer.call("DBSIZE") == 20


def test_a_restored_host_of_a_spread_shard_is_reported_until_the_file_is_deleted(make_cluster):
    cluster = make_cluster(["shards=2", "shard-placement=spread", "shard-groups=2", "replication-factor=1"]).start(2)
    first, second = cluster.nodes

    def is_placed():
        return sorted(groups(first).values()) == [[1], [2]] and first.status()["slots-to-move"] == 0

    eventually(is_placed, "each node hosts one shard", timeout=90)
    write(first, "early", 20)
    second.kill()
    start(second)
    write(first, "early", 20)
    assert not warns(first, "has lost acknowledged writes"), "a restart loses nothing"

    # An entry of log 0 after the copy would get the node refused, so the record of its start must precede the copy.
    def is_recorded():
        return any(re.search(rb"member\.start\.2.2 \d", file.read_bytes(), re.DOTALL) for file in second.folder.glob("log/*.log"))

    eventually(is_recorded, "its start is recorded")
    copy_running(second)
    write(first, "later", 40)
    revert(second)
    second.launch()
    eventually(lambda: warns(first, "has lost acknowledged writes"), "status warns")

    def is_dismissed():
        (first.folder / "lost-history").unlink(missing_ok=True)
        return not warns(first, "has lost acknowledged writes")

    eventually(is_dismissed, "the warning ends with its file")
