"""QUORATE SNAPSHOT on real nodes: one moment of the whole database, while writers go on."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from cluster import eventually
from resp_client import ErrorReply

ACCOUNTS = 50


@pytest.fixture
def node(make_cluster):
    return make_cluster(["shards=1"]).start(1).nodes[0]


def refused(connection, text, *args):
    with pytest.raises(ErrorReply, match=text):
        connection.call(*args)


def snapshots(node):
    return int(node.info("memory")["quorate_read_snapshots"])


def test_a_scan_sees_whole_transactions_and_outlives_the_leader(make_cluster):
    cluster = make_cluster(["shards=4", "shard-logs=shared"]).start(3)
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
                for _ in range(10):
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


def test_separate_logs_are_refused(make_cluster):
    node = make_cluster(["shards=2", "shard-logs=separate"]).start(1).nodes[0]
    with node.connect() as c:
        eventually(lambda: "one log" in str(c.pipeline([("QUORATE", "SNAPSHOT")])[0]), "the node refuses")
