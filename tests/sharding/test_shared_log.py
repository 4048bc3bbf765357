"""Shards that share one log, which is the default: their table, their advertised replicas, and merging and splitting logs."""

import threading

import pytest
import redis
from support.backups import backup
from support.cluster import eventually
from support.command_line import quorate
from support.resp_client import ErrorReply, as_map
from test_moving import ask, fill, keys, settle

pytestmark = pytest.mark.slow_elections


@pytest.fixture
def make_default(make_cluster):
    """Makes clusters in which `shard-logs` is not set."""

    def make(settings):
        cluster = make_cluster(settings)
        cluster.environment["QUORATE_SHARD_LOGS"] = None
        return cluster

    return make


def column(node, name):
    return [as_map(shard)[name] for shard in ask(node, "SHARDS")]


def layout(node):
    """What an operator sees of the shards, in whichever logs they are."""
    return ask(node, "SLOTS"), keys(node)


def primaries(node):
    return [row[2][1] for row in node.call("CLUSTER", "SLOTS")]


def test_shards_are_rows_of_a_table_and_a_move_copies_nothing(make_default):
    (node,) = make_default(["shards=4"]).start(1).nodes
    fill(node, "user:", 5000)
    assert (column(node, "log"), node.info("replication")["quorate_logs"]) == ([0] * 4, "1")
    owners = [ask(node, f"SLOTS OF user:{n}") for n in range(0, 5000, 10)]
    assert sum(keys(node)) == 5000 and set(owners) == {0, 1, 2, 3}
    assert all(100 * count < size < 400 * count for count, size in zip(keys(node), column(node, "bytes")))
    assert ask(node, "DIGEST SHARD 3")[1] != b"0" * 16
    with pytest.raises(ErrorReply, match="no such shard"):
        ask(node, "DIGEST SHARD 4")

    before = node.status()["applied"]
    ask(node, "SLOTS MOVE 0-16383 TO 2")
    ask(node, "SLOTS MOVE user:..100 TO 1")
    assert ask(node, "SLOTS OF user:7") == 1, "a move takes effect before its reply"
    settle(node)
    assert keys(node) == [0, 100, 4900, 0] and node.status()["applied"] < before + 10
    node.call("DEL", "user:7", "user:700")
    assert keys(node) == [0, 99, 4899, 0]

    ask(node, "SHARDS 4")
    assert all(column(node, "slots")), "repeating the count refills empty shards"

    for count in (100, 2, 1):
        ask(node, f"SHARDS {count}")
        settle(node)
        assert (len(keys(node)), sum(keys(node))) == (count, 4998)
    assert not (node.folder / "shards").exists()
    node.call("FLUSHALL")
    assert keys(node) == [0]
    node.call("CONFIG", "SET", "shard-logs", "separate")
    settle(node)


def test_the_node_that_takes_the_lead_becomes_a_primary(make_default):
    last = make_default(["shards=2"]).start(3).nodes[2]
    eventually(lambda: len(set(primaries(last)) - {last.port}) == 2, "the first two nodes are the primaries")
    last.call("CLUSTER", "FAILOVER")
    eventually(lambda: last.port in primaries(last), "the new leader is a primary")


def test_a_value_that_is_too_large_to_be_merged_is_listed(make_cluster):
    (node,) = make_cluster(["shards=2", "shard-logs=separate", "move-value-max=1mb"]).start(1).nodes
    assert ask(node, "SLOTS OF a") == 1
    node.call("SET", "a", "x" * 3_000_000)
    node.call("CONFIG", "SET", "shard-logs", "shared")
    settle(node)
    assert [b"pinned", b"a", b"shard", 1] in ask(node, "SLOTS") and keys(node) == [0, 1]
    node.call("CONFIG", "SET", "move-value-max", "8mb")
    eventually(lambda: len(ask(node, "SLOTS")) == 2, "the value has moved")
    assert node.call("STRLEN", "a") == 3_000_000


def test_commands_over_shards_behave_as_with_one_shard(make_default):
    (node,) = make_default(["shards=4"]).start(1).nodes
    assert len({ask(node, f"SLOTS OF {key}") for key in "abc"}) == 3
    script = "redis.call('SET', 'a', 1) redis.call('SET', 'b', 2) return redis.call('INCR', 'c')"
    before = node.status()["applied"]
    with node.connect() as connection:
        for _ in range(20):
            assert connection.pipeline([("MULTI",), ("MSET", "a", 0, "b", 0), ("EVAL", script, 0), ("EXEC",)])[-1][0] == "OK"
    assert node.call("MGET", "a", "b", "c") == [b"1", b"2", b"20"]
    assert node.status()["applied"] < before + 30, "a transaction is one entry"


def test_cluster_clients_are_spread_and_follow_a_drain_and_a_failover(make_default):
    cluster = make_default(["shards=3"]).start(3)
    ports, leader = [node.port for node in cluster.nodes], cluster.leader()
    eventually(lambda: all(primaries(node) == ports for node in cluster.nodes), "each node is the primary of one shard")
    assert (column(leader, "advertised"), column(leader, "leader")) == ([1, 2, 3], [leader.number] * 3)
    with redis.RedisCluster(host=leader.host, port=leader.port) as client:
        for n in range(60):
            client.set(f"k{n}", n)
        assert [int(client.get(f"k{n}")) for n in range(60)] == list(range(60))
    assert all(int(node.info("commandstats")["cmdstat_set"].split(",")[0].removeprefix("calls=")) > 5 for node in cluster.nodes)

    follower = cluster.others(leader)[0]
    key = next(f"k{n}" for n in range(60) if ask(leader, f"SLOTS OF k{n}") == follower.number - 1)
    with leader.connect() as connection:
        connection.call("QUORATE", "REDIRECT", "ON")
        eventually(lambda: str(connection.pipeline([("GET", key)])[0]).endswith(f":{follower.port}"), "MOVED names the advertised replica")

    ask(leader, f"NODE DRAIN {follower.number}")
    assert follower.port not in primaries(leader), "a drained node is no primary"
    ask(leader, f"NODE RESUME {follower.number}")
    eventually(lambda: primaries(leader) == ports, "the node has its shard back")
    follower.call("CONFIG", "SET", "shutdown-drain", 30)
    follower.begin_terminate()
    eventually(lambda: follower.port not in primaries(leader), "a stopping node is no primary")
    assert follower.call("PING") == "PONG"
    follower.kill()
    follower.restart()
    eventually(lambda: primaries(leader) == ports, "the restarted node has its shard back")
    leader.kill()
    eventually(lambda: sorted(set(primaries(follower))) == sorted(set(ports) - {leader.port}), "the survivors are the primaries")


def test_logs_are_split_and_merged_under_writes_and_no_key_changes_its_shard(make_default):
    cluster = make_default(["shards=3", "write-timeout=30000"]).start(3)
    node = cluster.others(cluster.leader())[0]
    fill(node, "user:", 1000)
    ask(node, "SLOTS MOVE user:..100 TO 2")
    ask(node, "SLOTS MOVE 100-9000 TO 1")
    node.call("MSET", "a", 0, "b", 0)
    settle(node)
    before, done, replies = layout(node), threading.Event(), []

    def write():
        with node.connect(timeout=60) as connection:
            while not done.wait(0.01):
                replies.append(connection.pipeline([("MULTI",), ("INCR", "a"), ("INCR", "b"), ("EXEC",)])[-1])

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for mode, logs in (("separate", [0, 1, 2]), ("shared", [0, 0, 0]), ("separate", [0, 1, 2])):
            node.call("CONFIG", "SET", "shard-logs", mode, timeout=60)
            settle(node)
            assert column(node, "log") == logs
            eventually(lambda: layout(node) == before, f"the shards are the same with {mode} logs")
    finally:
        done.set()
        writer.join()
    assert replies and replies == [[n, n] for n in range(1, len(replies) + 1)]
    cluster.wait_caught_up()
    cluster.assert_digests_equal()


def test_the_table_survives_a_restart_and_a_restore(make_default, tmp_path):
    (node,) = make_default(["shards=4"]).start(1).nodes
    fill(node, "user:", 300)
    ask(node, "SLOTS MOVE user:..100 TO 3")
    before = layout(node)
    restored = make_default([])
    quorate("restore", backup(node, tmp_path / "backups"), "--data-dir", restored.folder / "node1")
    node.kill()
    node.restart()
    for node in (node, restored.add(join=False)):  # noqa: B020
        node.wait_answers()
        settle(node)
        assert layout(node) == before
        eventually(lambda: primaries(node) == [node.port] * 4, "the node is the primary of all shards")
