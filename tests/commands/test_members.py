"""Fields and members that expire, in real clusters."""

import shutil

from compat.resp import Raw
from support.backups import backup
from support.cluster import eventually
from support.command_line import quorate

FAR = 4_000_000_000_000


def now_ms(node):
    seconds, micros = node.call("TIME")
    return int(seconds) * 1000 + int(micros) // 1000


def test_a_hash_that_loses_a_field_each_millisecond_is_read_meanwhile_and_over_a_failover(cluster):
    leader = cluster.leader()
    nodes, count = cluster.others(leader), 10_000
    fill = """for n = 1, ARGV[1] do redis.call('HSETEX', KEYS[1], 'PX', n, 'FIELDS', 1, n, 'v') end
        return redis.call('HPEXPIRETIME', KEYS[1], 'FIELDS', 1, ARGV[1])"""
    [end] = leader.call("EVAL", fill, 1, "h", count)
    for n in range(40):
        if n == 20:
            leader.kill()
            cluster.leader(not_=leader)
        node = nodes[n % 2]
        before, left, after = now_ms(node), node.call("HLEN", "h"), now_ms(node)
        assert end - after - 50 <= left <= max(0, end - before + 50)
        assert left > 0 or n > 0, "the first read has waited until no field was left"
    cluster.assert_digests_equal()


def test_deadlines_go_along_to_other_shards_and_into_a_backup(make_cluster, tmp_path):
    node = make_cluster(["shards=3"]).add(join=False)
    node.wait_answers()
    keys = [f"k{n}" for n in range(12)]
    for key in keys:
        node.call("SADDEX", "from", "PXAT", FAR, "MEMBERS", 1, "far")
        node.call("RENAME", "from", key)
        node.call("SADDEX", "from", "PX", 2000, "MEMBERS", 1, "near")
        node.call("SMOVE", "from", key, "near")
    node.call("QUORATE", "SHARDS", 2)
    eventually(lambda: node.status()["slots-to-move"] == 0, "all has moved", timeout=60)
    eventually(lambda: node.call("SUNION", *keys) == [b"far"], "the near ones have gone")
    file = backup(node, tmp_path / "backups")
    node.kill()
    shutil.rmtree(node.folder)
    quorate("restore", file, "--data-dir", node.folder)
    node.restart()
    assert [node.call("SPEXPIRETIME", key, "MEMBERS", 2, "far", "near") for key in keys] == [[FAR, -2]] * len(keys)


def test_bzmove_waits_for_a_member(make_cluster):
    node = make_cluster().start(1).nodes[0]
    with node.connect() as worker:
        worker.send("BZMOVE", "a", "b", "MIN", 0)
        eventually(lambda: b"flags=b" in node.call("CLIENT", "LIST"), "it waits")
        node.call("ZADD", "a", 1, "x", 2, "y")
        assert worker.receive() == [[b"x", b"1"]]
    assert [node.call("ZRANGE", key, 0, -1) for key in "ab"] == [[b"y"], [b"x"]]


def test_a_cache_is_told_when_a_field_expires(make_cluster):
    with Raw(make_cluster().start(1).nodes[0].port) as c:
        c.call("HELLO", 3)
        c.call("CLIENT", "TRACKING", "ON", "BCAST", "NOLOOP")
        c.call("HSET", "h", "stays", 1)
        assert c.call("HSETEX", "h", "PX", 100, "FIELDS", 1, "goes", 1).value == 1
        assert c.read().value == [b"invalidate", [b"h"]]
        assert c.call("HKEYS", "h").value == [b"stays"]
