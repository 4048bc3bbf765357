"""QUORATE SNAPSHOT, AT and HISTORY on real nodes: one moment of the whole database, while writers go on."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from support.cluster import eventually
from support.resp_client import ErrorReply, as_map

ACCOUNTS = 50


@pytest.fixture
def node(make_cluster):
    return make_cluster(["shards=1"]).start(1).nodes[0]


def refused(connection, text, *args):
    with pytest.raises(ErrorReply, match=text):
        connection.call(*args)


def snapshots(node):
    return int(node.info("memory")["quorate_read_snapshots"])


@pytest.mark.extended_except("separate")
@pytest.mark.parametrize("logs", ["shared", "separate"])
def test_a_scan_sees_whole_transactions_and_outlives_the_leader(make_cluster, logs):
    cluster = make_cluster(["shards=4", f"shard-logs={logs}", "write-timeout=30000"]).start(3)
    eventually(lambda: all(len(node.call("QUORATE", "SHARDS")) == 4 for node in cluster.nodes), "there are four shards")
    leader = cluster.leader()
    follower = cluster.others(leader)[0]
    for n in range(ACCOUNTS):
        leader.call("SET", f"account:{n}", 100)
    stop = threading.Event()

    def transfer():
        rng = random.Random(1)
        with leader.connect() as writer:
            while not stop.is_set():
                a, b = (f"account:{n}" for n in rng.sample(range(ACCOUNTS), 2))
                writer.pipeline([("MULTI",), ("DECRBY", a, 7), ("INCRBY", b, 7), ("INCR", "transfers"), ("EXEC",)])

    # redis-py sends its pipelines as transactions.
    with redis.Redis(follower.host, follower.port, max_connections=1) as reader:

        def balances():
            pipeline = reader.pipeline()
            for key in reader.scan_iter("account:*", count=7):
                pipeline.get(key)
            return [int(value) for value in pipeline.execute()]

        with ThreadPoolExecutor() as pool:
            writing = pool.submit(transfer)
            try:
                for n in range(10):
                    if n == 3:
                        eventually(lambda: leader.call("QUORATE", "SLOTS", "MOVE", "0-8000", "TO", 3), "keys move meanwhile")
                    acknowledged = int(leader.call("GET", "transfers") or 0)
                    reader.execute_command("QUORATE", "SNAPSHOT")
                    seen = int(reader.get("transfers") or 0)
                    assert seen >= acknowledged
                    before = balances()
                    eventually(lambda seen=seen: int(follower.call("GET", "transfers") or 0) > seen + 5, "the writer goes on")
                    assert (len(before), sum(before), balances()) == (ACCOUNTS, 100 * ACCOUNTS, before)
            finally:
                stop.set()
            writing.result()
        leader.call("FLUSHALL")
        leader.kill()
        assert balances() == before
    eventually(lambda: snapshots(follower) == 0, "the snapshot ends with its connection")


def test_commands_that_write_or_read_the_present_are_refused(node):
    with node.connect() as c:
        c.call("SET", "k", "old")
        c.call("WATCH", "k")
        refused(c, "watches keys", "QUORATE", "SNAPSHOT")
        c.call("UNWATCH")
        refused(c, "usage", "QUORATE", "SNAPSHOT", "now")
        assert c.call("QUORATE", "SNAPSHOT") > 0
        node.call("SET", "k", "new")
        lines = ["SET k v", "WATCH k", "BLPOP q 0", "XREAD BLOCK 0 STREAMS s $", "EVAL return 0", "ONCE", "FLUSHALL", "CLIENT TRACKING ON"]
        for line in [*lines, "GETEX k", "QPOP q 100", "LOCK l 100", "GETLEASE k 100"]:
            refused(c, "not allowed in a snapshot", *line.split())
        c.call("MULTI")
        refused(c, "not allowed in a snapshot", "CONFIG", "SET", "maxmemory", "1")
        refused(c, "EXECABORT", "EXEC")
        sha = c.call("SCRIPT", "LOAD", "return redis.call('GET', 'k')")
        assert c.pipeline([("GET", "k"), ("PING",), ("EVALSHA_RO", sha, 0), ("RANDOMKEY",)]) == [b"old", "PONG", b"old", b"k"]
        refused(c, "read-only", "EVAL_RO", "return redis.call('SET', 'k', 'v')", 0)
        assert c.pipeline([("MULTI",), ("KEYS", "*"), ("SELECT", 1), ("GET", "k"), ("EXEC",), ("DBSIZE",)])[-2:] == [[[b"k"], "OK", None], 0]
        assert c.call("RESET") == "RESET"
        assert c.call("GET", "k") == b"new"
        assert c.pipeline([("QUORATE", "SNAPSHOT"), ("QUORATE", "SNAPSHOT", "END"), ("SET", "k", "v")])[1:] == ["OK", "OK"]
        c.call("HELLO", 2)
        c.call("CLIENT", "TRACKING", "ON")
        refused(c, "TRACKING", "QUORATE", "SNAPSHOT")


def test_a_script_has_its_whole_budget(node):
    node.call("SET", "k", 1)
    with node.connect() as c:
        c.call("QUORATE", "SNAPSHOT")
        assert c.call("EVAL_RO", "local sum = 0 for _ = 1, 2000 do sum = sum + redis.call('GET', 'k') end return sum", 0) == 2000


def test_the_current_permissions_apply(node):
    node.call("MSET", "a", 1, "b", 2)
    node.call("ACL", "SETUSER", "report", "on", ">secret", "~a", "~b", "+@read", "+quorate|snapshot")
    with node.connect() as c:
        c.call("AUTH", "report", "secret")
        c.call("QUORATE", "SNAPSHOT")
        assert c.call("GET", "b") == b"2"
        node.call("ACL", "SETUSER", "report", "resetkeys", "~a")
        refused(c, "NOPERM", "GET", "b")
        assert c.call("GET", "a") == b"1"


def test_a_snapshot_beyond_the_memory_limit_is_too_old(node):
    node.call("CONFIG", "SET", "history-memory-max", "1mb")
    node.call("SET", "large", "v" * (2 << 20))
    with node.connect() as c:
        c.call("QUORATE", "SNAPSHOT")
        assert snapshots(node) == 1
        node.call("SET", "large", "new")
        eventually(lambda: snapshots(node) == 0, "the snapshot is closed")
        refused(c, "TOOOLD", "GET", "large")
        refused(c, "TOOOLD", "SCAN", 0)
        c.call("QUORATE", "SNAPSHOT")
        assert c.call("GET", "large") == b"new"


def test_the_past_can_be_read_after_a_flush_and_a_failover(make_cluster):
    cluster = make_cluster(["shards=4", "shard-logs=shared", "history-keep=600"]).start(3)
    leader = cluster.leader()
    follower = cluster.others(leader)[0]
    leader.call("ACL", "SETUSER", "app", "on", "nopass", "~*", "+@all")
    leader.call("HSET", "cart", "apples", 3)
    then = leader.call("QUORATE", "SNAPSHOT")
    with leader.connect() as app:
        app.pipeline([("AUTH", "app", "any"), ("HINCRBY", "cart", "apples", 1), ("FLUSHALL",)])
    leader.kill()
    cluster.leader()
    with follower.connect() as c:
        eventually(lambda: c.call("QUORATE", "AT", then, "HGET", "cart", "apples") == b"3", "the past is readable")
        changes = [as_map(change) for change in c.call("QUORATE", "HISTORY", "cart", "COUNT", 2)]
        assert [(change["user"], change["command"][0]) for change in changes] == [("app", b"FLUSHALL"), ("app", b"HINCRBY")]
        assert c.call("QUORATE", "AT", changes[1]["time"] - 1, "HGET", "cart", "apples") == b"3"
        assert c.call("QUORATE", "SNAPSHOT", "AT", then) == then and c.call("SCAN", 0) == [b"0", [b"cart"]]
        follower.call("RESTORE", "cart", 0, c.call("DUMP", "cart"))
    assert follower.call("QUORATE", "AT", "-0s", "HGET", "cart", "apples") == b"3"


def test_reads_of_the_past_are_checked(node):
    refused(node, "TOOOLD .* history-keep", "QUORATE", "AT", "-1s", "GET", "k")
    refused(node, "TOOOLD .* history-keep", "QUORATE", "HISTORY", "k")
    node.call("CONFIG", "SET", "history-keep", 60)
    refused(node, "TOOOLD the history of this node begins", "QUORATE", "AT", "-1h", "GET", "k")
    refused(node, "with a unit", "QUORATE", "AT", "-30", "GET", "k")
    refused(node, "future", "QUORATE", "AT", 2**50, "GET", "k")
    for line in ("SET k v", "BLPOP k 0", "EVAL return 0", "QUORATE AT -1s GET k", "CONFIG GET port"):
        refused(node, "only read-only", "QUORATE", "AT", "-0s", *line.split())
    node.call("CONFIG", "SET", "slowlog-log-slower-than", 0)
    refused(node, "only read-only", "QUORATE", "AT", "-0s", "AUTH", "default", "hunter2")
    assert "b'AT'" in str(node.call("SLOWLOG", "GET")) and "hunter2" not in str(node.call("SLOWLOG", "GET"))
    node.call("MSET", "a", 1, "b", 2)
    node.call("ACL", "SETUSER", "report", "on", "nopass", "~a", "+get", "+eval_ro", "+quorate|at", "+quorate|history")
    with node.connect() as c:
        c.call("AUTH", "report", "any")
        assert c.call("QUORATE", "AT", "-0s", "GET", "a") == b"1" and len(c.call("QUORATE", "HISTORY", "a")) == 1
        for line in ("AT -0s GET b", "AT -0s STRLEN a", "HISTORY b"):
            refused(c, "NOPERM", "QUORATE", *line.split())
        refused(c, "ACL|NOPERM", "QUORATE", "AT", "-0s", "EVAL_RO", "return redis.call('GET', 'b')", 0)
    node.call("CONFIG", "SET", "history-keep", 0)
    eventually(lambda: int(node.info("memory")["quorate_history_bytes"]) == 0, "the history is freed")


def test_the_history_follows_a_key_to_another_log(make_cluster):
    (node,) = make_cluster(["shards=2", "shard-logs=separate", "history-keep=600"]).start(1).nodes
    eventually(lambda: len(node.call("QUORATE", "SHARDS")) == 2 and node.status()["slots-to-move"] == 0, "there are two logs")
    node.call("SET", "k", "old")
    then, other = node.call("QUORATE", "SNAPSHOT"), 1 - node.call("QUORATE", "SLOTS", "OF", "k")
    node.call("QUORATE", "SLOTS", "MOVE", node.call("CLUSTER", "KEYSLOT", "k"), "TO", other)
    eventually(lambda: node.call("QUORATE", "SLOTS", "OF", "k") == other, "the key has moved")
    node.call("SET", "k", "new")
    assert node.call("QUORATE", "AT", then, "GET", "k") == b"old" and node.call("QUORATE", "AT", then, "KEYS", "*") == [b"k"]
    changes = [as_map(change) for change in node.call("QUORATE", "HISTORY", "k")]
    assert [change["command"][2] for change in changes if change["cause"] == "command"] == [b"new", b"old"]
    assert all(node.call("QUORATE", "AT", change["time"], "DBSIZE") == 1 for change in changes)
