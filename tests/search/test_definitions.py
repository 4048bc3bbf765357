"""The definitions of search indexes reach new logs, restored clusters and other regions, and do not exist at cluster version 7."""

import pytest
from support.active_regions import group, merge
from support.backups import now, saving, ship
from support.cluster import binary, eventually
from support.resp_client import ErrorReply
from support.transfer import addr, quorate
from support.two_regions import confirmed, order, start_regions
from test_released_patterns import GOLDEN, SETTINGS, restore, unpack

pytestmark = pytest.mark.slow_elections
CREATE = ("FT.CREATE", "i", "PREFIX", 1, "d:", "SCHEMA", "tag", "TAG")


def define(node):
    for line in (CREATE, ("FT.ALIASADD", "live", "i"), ("HSET", "d:1", "tag", "a")):
        node.call(*line, timeout=60)


def found(node):
    def attempt():
        with node.connect(60) as c:
            (reply,) = c.pipeline([("FT.SEARCH", "live", "@tag:{a}", "NOCONTENT", "TIMEOUT", 0)])
        return not str(reply).startswith("LOADING") and [reply]

    (reply,) = eventually(attempt, "the index is built")
    return str(reply) if isinstance(reply, ErrorReply) else reply[1:]


def test_a_new_log_gets_the_definitions(make_cluster):
    node = make_cluster(["shards=1", "shard-logs=separate"]).start(1).nodes[0]
    define(node)
    node.call("QUORATE", "SHARDS", 2, timeout=60)
    eventually(lambda: node.status()["slots-to-move"] == 0 and node.call("QUORATE", "SLOTS", "OF", "a") == 1, "it has slots", timeout=120)
    assert found(node) == [b"d:1"]
    with node.connect(60) as c:
        assert c.pipeline([("MULTI",), ("INCR", "a"), ("FT._LIST",), ("EXEC",)])[-1] == [1, [b"i"]]
        assert c.pipeline([("MULTI",), ("INCR", "a"), ("FT.DROPINDEX", "live"), CREATE, ("EXEC",)])[-1] == [2, "OK", "OK"]
        assert found(node) == "No such index live"
        assert c.pipeline([("FLUSHALL",), CREATE, ("FLUSHDB",), ("FT._LIST",)]) == ["OK", "OK", "OK", []]


@pytest.mark.parametrize("shards", [1, 2])
def test_backup_and_point_in_time_recovery(make_cluster, tmp_path, shards):
    (node,) = saving(make_cluster([f"shards={shards}", "shard-logs=separate"]), tmp_path / "continuous")
    define(node)
    quorate("backup", "--addr", addr(node), "--to", tmp_path / "single")
    moment = now()
    node.call("FT.DROPINDEX", "i")
    ship(node)
    for source in ([tmp_path / "single"], [tmp_path / "continuous", "--time", moment]):
        cluster = make_cluster()
        quorate("restore", *source, "--data-dir", cluster.folder / "node1")
        restored = cluster.add(join=False)
        restored.wait_answers()
        assert found(restored) == [b"d:1"]


def test_a_standby_region_takes_over(make_cluster):
    (east,), (west,) = start_regions(make_cluster(), 1)
    define(west)
    assert found(west) == [b"d:1"]
    confirmed(east, "HSET", "d:2", "tag", "a")
    east.kill()
    order(west, "TAKEOVER", "east")
    assert found(west) == [b"d:1", b"d:2"]


def test_any_active_region_defines_an_index_for_all(region):
    nodes = east, west = region("east"), region("west")
    group(east, west)
    define(west)
    east.call("HSET", "d:2", "tag", "a")
    merge(*nodes)
    assert found(east) == found(west) == [b"d:1", b"d:2"]
    west.call("FLUSHALL")
    merge(*nodes)
    assert found(east) == found(west) == []
    for option in ([], ["DD"]):
        west.call("FT.DROPINDEX", "i", *option, timeout=60)
        merge(*nodes)
        assert found(east) == found(west) == "No such index live"
        assert west.call("DBSIZE") == 0
        define(east)
        merge(*nodes)


def test_search_begins_with_cluster_version_8(make_cluster, tmp_path):
    cluster = make_cluster(SETTINGS)
    unpack(GOLDEN / "b60eeed/backups/one.tar.xz", tmp_path)
    restore(binary(), tmp_path / "backups", "--data-dir", cluster.folder / "node1")
    node = cluster.add(join=False)
    node.wait_answers()
    for line in (CREATE, ("FT._LIST",), ("FT.SEARCH", "i", "*"), ("FT.DROPINDEX", "i", "DD"), ("FT.CURSOR", "DEL", "i", 1)):
        with pytest.raises(ErrorReply, match="unknown command"):
            node.call(*line)
    cluster.raise_level()
    define(node)
    assert found(node) == [b"d:1"]
