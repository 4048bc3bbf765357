"""With separate logs, the subscribers of a capture get `LOST` for expiry and eviction outside the log of its stream."""

import contextlib
import threading

import pytest
from support.cluster import eventually
from support.resp_client import ErrorReply
from support.shards import shards

pytestmark = [pytest.mark.separate_logs, pytest.mark.extended]

# With two logs, the tag `b` is in log 0, and the tag `a` in log 1.
STREAM = "{b}changes"


@pytest.fixture
def cluster(make_cluster):
    cluster = make_cluster(["shards=2"]).start(3)
    node = cluster.nodes[0]
    eventually(lambda: [bool(shard[b"leader"]) for shard in shards(node)] == [True, True], "both logs are led")
    eventually(lambda: node.status()["slots-to-move"] == 0, "both logs have their slots")
    node.call("XCFGSET", STREAM, "CAPTURE", "*key*")
    node.call("XGROUP", "CREATE", STREAM, "search", "$")
    return cluster


def read(node):
    """The next events, which are acknowledged. `LOST` counts as one."""
    try:
        reply = node.call("XSUB", STREAM, "search", "COUNT", 10_000)
    except ErrorReply as error:
        if not str(error).startswith("LOST"):
            raise
        return [b"LOST"]
    if reply is None:
        return []
    first, last, entries = reply
    node.call("XGROUP", "ACK", STREAM, "search", first, last)
    return [fields[1] for _, fields in entries]


def test_only_an_expiry_in_another_log_is_lost(cluster):
    node = cluster.nodes[1]
    node.call("SET", "{a}key", 1)
    node.call("SET", "{b}key", 1, "PX", 1)
    eventually(lambda: node.call("XLEN", STREAM) == 4, "the expiry is recorded")
    assert read(node) == [b"set", b"set", b"expire", b"expired"]
    assert read(node) == []

    node.call("PEXPIRE", "{a}key", 200)
    eventually(lambda: read(node) == [b"LOST"], "the subscriber is told")

    def is_quiet():
        node.call("XGROUP", "SETID", STREAM, "search", "$")
        return node.call("XSUB", STREAM, "search", "BLOCK", 1000) is None

    eventually(is_quiet, "the report is not repeated")
    cluster.assert_digests_equal()


def test_an_eviction_in_another_log_is_lost(cluster):
    node = cluster.nodes[1]
    node.call("SET", "{a}key", 1)
    assert read(node) == [b"set"]
    node.call("CONFIG", "SET", "maxmemory-policy", "allkeys-random", "maxmemory", 1)
    eventually(lambda: not node.call("EXISTS", "{a}key"), "the key is evicted")
    node.call("CONFIG", "SET", "maxmemory", 0)
    eventually(lambda: read(node) == [b"LOST"], "the subscriber is told")


def test_the_report_survives_a_failover_and_a_busy_stream(cluster):
    leader = cluster.node(shards(cluster.nodes[0])[1][b"leader"])
    node = cluster.others(leader)[0]
    node.call("SET", "{a}key", 1, "PX", 500)
    leader.kill()
    done = threading.Event()

    def keep_stream_locked():
        while not done.is_set():
            with contextlib.suppress(ErrorReply):
                node.call("INCR", "{a}key:counter")

    writer = threading.Thread(target=keep_stream_locked)
    writer.start()
    try:
        eventually(lambda: read(node) == [b"LOST"], "the subscriber is told", timeout=60)
    finally:
        done.set()
        writer.join()
