"""An upgraded node loses no queue, lock or stream setting while its cluster is still at level 6."""

import os

import pytest
from support.cluster import eventually
from support.resp_client import ErrorReply, encode
from support.transfer import addr, quorate, send


@pytest.fixture
def node(make_cluster):
    """A node of the binary under test, on a data directory that the released binary has created."""
    cluster = make_cluster()
    cluster.program = os.environ.get("QUORATE_RELEASED") or pytest.skip("needs the released binary: `make upgrade`")
    node = cluster.start(1).nodes[0]
    if node.status().get("level") != 6:
        pytest.skip("needs the release with cluster version 6: `make upgrade RELEASED=e05e00e`")
    node.terminate()
    node.program = None
    node.restart()
    return node


def test_migrate_and_key_restore_at_level_6(node, make_cluster, tmp_path):
    newer = make_cluster().start(1).nodes[0]
    send(node, ["QADD jobs mail", "LOCK lock 600000", ["SET", "empty", ""], "XADD feed IDMP shop 17 * n 1", "XCFGSET feed MAXLEN 500"])
    before = node.call("XINFO", "STREAM", "feed")
    for key, reason in (("jobs", "holds a queue, which cannot be migrated before cluster version 7"), ("lock", "holds a lock")):
        with pytest.raises(ErrorReply, match=reason):
            node.call("MIGRATE", *newer.address, "", 0, 30_000, "KEYS", key, "empty")
    assert newer.call("KEYS", "*") == [b"empty"] and sorted(node.call("KEYS", "*")) == [b"feed", b"jobs", b"lock"]

    quorate("backup", "--addr", addr(node), "--to", tmp_path / "backups")
    node.call("FLUSHALL")
    restore = ("restore", tmp_path / "backups", "--match", "*", "--into")
    assert "a queue requires Quorate at level 7" in quorate(*restore, addr(node), ends_with=1)
    assert node.call("XINFO", "STREAM", "feed") == before
    eventually(lambda: node.call("QUORATE", "UPGRADE", "NOW"), "the level is raised")
    assert "1 restored, 1 exist" in quorate(*restore, addr(node))
    assert node.call("QPOP", "jobs", 1000)[0][2] == b"mail"


def test_documents_are_imported_only_after_the_upgrade(node, tmp_path):
    file = tmp_path / "a.aof"
    file.write_bytes(encode("JSON.SET", "document", "$", 1) + encode("SET", "plain", 1))
    load = ("import", file, "--into", addr(node), "--merge")
    assert "below cluster version 8" in quorate(*load, ends_with=1) and node.call("DBSIZE") == 0
    assert "below cluster version 8" in quorate(*load, "--skip-unsupported") and node.call("KEYS", "*") == [b"plain"]
    eventually(lambda: node.call("QUORATE", "UPGRADE", "NOW"), "the level is raised")
    quorate(*load)
    assert node.call("JSON.GET", "document") == b"1"
