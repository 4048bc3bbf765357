"""What applications expect of Redis beyond its documentation: small cursors, and real values in INFO."""

import os

import pytest
from support.cluster import eventually

COUNT = 300


def scan(node, *command):
    cursor, found = 0, []
    while True:
        cursor, page = node.call(*command, cursor)
        found += page
        assert int(cursor) < 2**31
        if cursor == b"0":
            return found


@pytest.mark.parametrize("settings", [[], ["shards=3", "shard-logs=separate"]], ids=["one log", "separate logs"])
def test_cursors_fit_31_bits_and_survive_tostring(make_cluster, settings):
    node = make_cluster(settings).start(1).nodes[0]
    names = [b"%d:%s" % (n, b"x" * 80) for n in range(COUNT)]
    with node.connect() as c:
        c.pipeline([line for name in names for line in [("HSET", "h", name, 1), ("SADD", "s", name), ("ZADD", "z", 1, name), ("SET", name, 1)]])
    assert sorted(scan(node, "SCAN")) == sorted([*names, b"h", b"s", b"z"]) == sorted(scan(node, "CLUSTERSCAN"))
    for found in (scan(node, "HSCAN", "h")[::2], scan(node, "SSCAN", "s"), scan(node, "ZSCAN", "z")[::2]):
        assert sorted(found) == sorted(names)
    script = """local at, seen = 0, 0
        repeat local page = redis.call('SSCAN', KEYS[1], tostring(at)) at, seen = tonumber(page[1]), seen + #page[2] until at == 0
        return seen"""
    assert node.call("EVAL", script, 1, "s") == COUNT

    # The cursor of cluster version 8 for the same position has 22 more bits.
    cursor, _ = node.call("SCAN", 0, "COUNT", 20)
    assert node.call("SCAN", ((int(cursor) - 1) << 22) + 1) == node.call("SCAN", cursor)


def test_info_has_the_values_that_the_node_knows(make_cluster):
    node = make_cluster(["hz=25"]).start(1).nodes[0]
    hour = 3_600_000
    for key, hours in (("a", 100), ("b", 300), ("c", 900)):
        node.call("SET", key, 1, "PX", hours * hour)
    node.call("PERSIST", "c")
    node.call("SCRIPT", "LOAD", "return 1 --" + "x" * 5000)
    node.call("EVAL", "return redis.call('SET', 'd', 1)", 0)
    assert node.info("persistence")["rdb_last_bgsave_time_sec"] == "-1"
    node.call("SAVE")

    for text in (node.call("INFO", "keyspace"), node.call("EVAL", "return redis.call('INFO', 'keyspace')", 0)):
        assert 199 * hour < int(text.split(b"avg_ttl=")[1].split(b",")[0].split()[0]) <= 200 * hour
    server, memory, persistence = (node.info(section) for section in ("server", "memory", "persistence"))
    assert (server["hz"], server["os"]) == ("25", " ".join(os.uname()[::2])) and os.access(server["executable"], os.X_OK)
    assert int(memory["total_system_memory"]) > int(memory["used_memory"]) and int(memory["used_memory_scripts"]) > 5000
    assert int(persistence["rdb_last_bgsave_time_sec"]) >= 0 and int(persistence["aof_base_size"]) > 0
    with node.connect() as c:
        c.call("WATCH", "a")
        assert node.info("clients")["watching_clients"] == "1"

    node.terminate()
    node.restart()
    eventually(lambda: node.info("persistence")["rdb_last_load_keys_loaded"] == "4", "INFO counts the loaded keys")
