"""Nodes that hold only some shards."""

import collections
import contextlib
import json
import subprocess

import pytest
import redis
from support.backups import backup
from support.cluster import Cluster, binary, eventually
from support.command_line import quorate
from support.load import Load
from support.resp_client import ErrorReply, as_map

SETTINGS = ["shards=5", "shard-placement=spread", "write-timeout=30000"]


def holders(node):
    return [as_map(shard)["nodes"] for shard in node.ask("QUORATE", "SHARDS")][1:]


def wait_holding(node, wanted):
    """Until each node holds so many of the shards behind the first."""
    eventually(lambda: collections.Counter(sum(holders(node), [])) == wanted, f"nodes hold {wanted}", timeout=90)


@pytest.fixture(scope="module")
def spread(tmp_path_factory):
    """Four nodes, each without one shard."""
    with Cluster(tmp_path_factory.mktemp("spread"), SETTINGS) as cluster:
        for node in cluster.start(4).nodes:
            wait_holding(node, dict.fromkeys([1, 2, 3, 4], 3))
        yield cluster


def tags(node):
    """A hash tag of a shard that the node holds, and one of a shard that it lacks."""
    held = [True] + [node.number in nodes for nodes in holders(node)]
    by_held = {held[node.call("QUORATE", "SLOTS", "OF", n)]: f"{{{n}}}" for n in range(40)}
    return by_held[True], by_held[False]


def test_a_node_serves_the_keys_that_it_lacks(spread):
    node, other = spread.nodes[:2]
    here, away = tags(node)
    with node.connect() as c, node.connect() as waits:
        c.call("FLUSHALL")
        c.call("ZADD", f"{away}z", 1.5, "a")
        assert c.call("ZRANGE", f"{away}z", 0, -1, "WITHSCORES") == [b"a", b"1.5"]
        c.call("MSET", f"{here}a", 1, f"{away}a", 2)
        assert c.call("EVAL", "return redis.call('INCRBY', KEYS[1], redis.call('GET', ARGV[1]))", 1, f"{here}a", f"{away}a") == 3
        assert c.call("DBSIZE") == len(c.call("KEYS", "*")) == c.call("EVAL", "return redis.call('DBSIZE')", 0) == 3
        for changes in (False, True):
            c.call("WATCH", f"{away}a")
            other.call("INCR", f"{away}a" if changes else f"{away}b")
            assert (c.pipeline([("MULTI",), ("GET", f"{here}a"), ("EXEC",)])[-1] is None) == changes
        for keys in ([f"{away}l"], [f"{here}l", f"{away}l"]):
            waits.send("BLPOP", *keys, 0)
            eventually(lambda: int(node.info("clients")["blocked_clients"]) == 1, "it waits")
            other.call("RPUSH", f"{away}l", "x")
            assert waits.receive()[1] == b"x"
        # Too large to be fetched for a pipeline.
        c.call("SETRANGE", f"{away}big", 3_000_000, "x")
        assert c.pipeline([("INCR", f"{here}a"), ("PING",), ("APPEND", f"{away}big", "y"), ("GET", f"{here}a")]) == [4, "PONG", 3_000_002, b"4"]
        assert redis.Redis(port=node.port, protocol=3).eval("return {double=1.5}", 1, away) == 1.5
        assert redis.Redis(port=node.port, protocol=3).zscore(f"{away}z", "a") == 1.5
    eventually(lambda: len({each.full_digest() for each in spread.nodes}) == 1, "all nodes tell the same")


def test_searches_need_a_reader(spread):
    node = spread.nodes[0]
    node.call("FT.CREATE", "i", "SCHEMA", "n", "NUMERIC")
    for command in (("FT.SEARCH", "i", "*"), ("FT.INFO", "i"), ("FT.DROPINDEX", "i", "DD")):
        with pytest.raises(ErrorReply, match="^ERR .* add one with --role reader"):
            node.call(*command)
    assert node.call("FT.DROPINDEX", "i") == "OK"


def test_info_counts_expiring_members_of_shards_that_the_node_lacks(spread):
    node = spread.nodes[0]
    keys = [f"{tag}online" for tag in tags(node)]
    for key in keys:
        node.call("SADDEX", key, "EX", 9000, "MEMBERS", 1, "ann")
    eventually(lambda: node.info("keyspace").get("db0", "").endswith(",subexpiry=2"), "both keys are counted")
    node.call("DEL", *keys)


def test_a_backup_has_the_shards_that_its_node_lacks(spread, make_cluster, tmp_path):
    node, keys = spread.nodes[3], [f"saved:{n}" for n in range(500)]
    node.call("MSET", *(word for key in keys for word in (key, key * 1000)))
    with Load([node], clients=2):
        file = backup(node, tmp_path / "backups")
    exported = quorate("export", tmp_path / "dump.rdb", "--addr", f"127.0.0.1:{node.port}")
    assert f"{node.call('DBSIZE')} keys" in exported
    anew = make_cluster()
    quorate("restore", file, "--data-dir", anew.folder / "node1")
    restored = anew.add(join=False)
    restored.wait_answers()
    assert restored.call("MGET", *keys) == [key.encode() * 1000 for key in keys]


@pytest.mark.extended
def test_shards_follow_the_machines_from_three_to_six_and_back_without_a_failed_write(make_cluster):
    cluster = make_cluster([*SETTINGS[1:], "shards=3"]).start(3)
    node = cluster.nodes[0]
    with Load(cluster.nodes, clients=3, gap=0.02) as load:
        cluster.start(6)
        wait_holding(node, dict.fromkeys(range(1, 7), 1))
        node.call("QUORATE", "SLOTS", "MOVE", "10000-12000", "TO", 1)
        eventually(lambda: node.status()["slots-to-move"] == 0, "slots have moved between shards that share no node")
        cluster.nodes[5].kill()
        eventually(lambda: b"lack a copy" in b"".join(node.status()["warnings"]), "the operator is told")
        node.call("CONFIG", "SET", "replace-after", 3)
        eventually(lambda: all(len(nodes) == 3 and 6 not in nodes for nodes in holders(node)), "it is replaced")
        node.call("CONFIG", "SET", "replace-after", 300)
        for old in reversed(cluster.nodes[3:]):
            if old.alive:
                assert "can be stopped" in node.call("QUORATE", "NODE", "DRAIN", old.number, timeout=60)
                old.kill()
            node.call("QUORATE", "NODE", "REMOVE", old.number, timeout=60)
        wait_holding(node, dict.fromkeys([1, 2, 3], 2))
    assert not load.errors()
    load.assert_kept(node)
    cluster.assert_digests_equal()


def test_a_voter_that_dies_before_it_has_all_shards_again_can_be_removed(make_cluster):
    cluster = make_cluster(SETTINGS).start(4)
    node, dead = cluster.nodes[:2]
    wait_holding(node, dict.fromkeys([1, 2, 3, 4], 3))
    node.call("MSET", *range(100))
    dead.kill()
    node.call("CONFIG", "SET", "shard-placement", "everywhere", timeout=60)
    eventually(lambda: all(1 in nodes for nodes in holders(node)), "shards come back", timeout=90)

    def is_removed():
        with contextlib.suppress(ErrorReply):
            node.call("QUORATE", "NODE", "REMOVE", dead.number, timeout=60)
        return dead.number not in node.members()

    eventually(is_removed, "it is no member", timeout=60)
    wait_holding(node, dict.fromkeys([1, 3, 4], 4))
    assert node.call("DBSIZE") == 50


@pytest.mark.slow_elections
def test_a_transaction_that_takes_long_keeps_what_it_holds_in_shards_of_others(make_cluster):
    cluster = make_cluster([*SETTINGS[1:], "shards=3", "replication-factor=1"]).start(2)
    node = cluster.nodes[0]
    wait_holding(node, {1: 1, 2: 1})
    script = "for i = 1, 2e8 do end for _, key in ipairs(KEYS) do redis.call('INCR', key) end"
    node.call("EVAL", script, 2, *tags(node), timeout=90)
    assert node.call("MGET", *tags(node)) == [b"1", b"1"]


def test_status_names_the_leader_of_the_first_shard_while_another_one_has_none(make_cluster):
    cluster = make_cluster([*SETTINGS[1:], "shards=3", "replication-factor=1"]).start(2)
    node = cluster.nodes[0]
    wait_holding(node, {1: 1, 2: 1})
    cluster.nodes[1].kill()
    eventually(lambda: not node.status()["ready"], "it misses a shard")
    done = subprocess.run([binary(), "status", "--json", "--addr", f"{node.host}:{node.port}"], capture_output=True, check=False)
    assert json.loads(done.stdout)["shards"][0]["leader"] == 1
