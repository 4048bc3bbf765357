"""A snapshot with a huge key, field or member can be loaded."""

import pytest
from support.command_line import quorate

# More than the largest chunk of a snapshot file.
HUGE = b"x" * (65 << 20)
# A write, a read, and its reply.
CASES = {
    "key": (("SET", HUGE, "v"), ("GET", HUGE), b"v"),
    "field": (("HSET", "k", HUGE, "v"), ("HGET", "k", HUGE), b"v"),
    "field-value": (("HSET", "k", "f", HUGE), ("HSTRLEN", "k", "f"), len(HUGE)),
    "member": (("SADD", "k", HUGE), ("SISMEMBER", "k", HUGE), 1),
    "scored-member": (("ZADD", "k", 1, HUGE), ("ZRANK", "k", HUGE), 0),
    "element": (("RPUSH", "k", HUGE), ("LPOS", "k", HUGE), 0),
    "stream-field": (("XADD", "k", "1-1", HUGE, "v"), ("XLEN", "k"), 1),
    "group": (("XGROUP", "CREATE", "k", HUGE, "$", "MKSTREAM"), ("XGROUP", "DESTROY", "k", HUGE), 1),
}


@pytest.mark.extended_except("key")
@pytest.mark.parametrize("case", CASES)
def test_a_snapshot_with_a_huge_name_is_loaded(make_cluster, case):
    write, read, expected = CASES[case]
    node = make_cluster(["write-timeout=60000"]).start(1).nodes[0]
    node.call(*write, timeout=60)
    node.call("SAVE", timeout=60)
    node.kill()
    node.launch()
    node.wait_answers()
    assert node.ask(*read) == expected
    assert "damaged" not in node.log()


@pytest.mark.extended
def test_a_huge_key_reaches_a_new_node_and_a_backup(make_cluster, tmp_path):
    cluster = make_cluster(["write-timeout=60000", "log-keep-size=0"]).start(1)
    node = cluster.nodes[0]
    node.call("SET", HUGE, "v", timeout=60)
    node.call("SAVE", timeout=60)
    new = cluster.add()
    new.wait_answers()
    assert new.ask("DBSIZE", timeout=60) == 1

    (tmp_path / "backups").mkdir()
    quorate("backup", "--addr", f"127.0.0.1:{node.port}", "--to", tmp_path / "backups")
    assert "1 key" in quorate("restore", tmp_path / "backups")
