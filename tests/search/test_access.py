"""Searches with permissions, connection modes, statistics and the proxy."""

import select

import pytest
from searching import found, key, log_in, refused, reset, shared_cluster
from support.resp_client import as_map

QUERIES = [("FT.SEARCH", "i", "*"), ("FT.AGGREGATE", "i", "*"), ("FT.TAGVALS", "i", "tag"), ("FT.INFO", "i")]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    for cluster in shared_cluster(tmp_path_factory.mktemp("access"), 1, "history-keep=60", "queue-memory-limit=16mb"):
        yield cluster.nodes[0]


@pytest.fixture
def node(server):
    reset(server, range(3))
    return server


@pytest.mark.parametrize("query", QUERIES, ids=lambda query: query[0])
def test_a_user_must_read_the_whole_prefix(node, query):
    with log_in(node, "whole", "%R~d:*", "+@search") as c:
        c.call(*query)
    for pattern in ("~d:0*", "~d:", "%W~d:*"):
        node.call("ACL", "LOG", "RESET")
        with log_in(node, "part", pattern, "+@all") as c:
            refused(c, "NOPERM", *query)
        (entry,) = map(as_map, node.call("ACL", "LOG"))
        assert (entry["reason"], entry["username"], entry["context"]) == ("key", "part", "toplevel")


def test_a_refused_drop_deletes_nothing(node):
    for rules in ("%R~d:* +@all", "~d:0* +@all", "~* +@all -ft.dropindex", "~* +@all -unlink"):
        with log_in(node, "weak", *rules.split()) as c:
            refused(c, "NOPERM", "FT.DROPINDEX", "i", "DD")
    node.call("CONFIG", "SET", "min-replicas-to-write", 1)
    refused(node, "NOREPLICAS", "FT.DROPINDEX", "i", "DD")
    node.call("CONFIG", "SET", "min-replicas-to-write", 0)
    assert len(found(node)) == 3
    with log_in(node, "enough", "~d:*", "+ft.dropindex", "+unlink") as c:
        assert c.call("FT.DROPINDEX", "i", "DD") == "OK"
    assert node.call("DBSIZE") == 0


def test_the_past_is_refused(node):
    with node.connect() as c:
        moment = c.call("QUORATE", "SNAPSHOT")
        for query in [*QUERIES, ("FT.DROPINDEX", "i", "DD")]:
            refused(c, "snapshot", *query)
            refused(node, "QUORATE AT", "QUORATE", "AT", moment, *query)


def test_each_command_is_counted_logged_and_monitored_once(node):
    commands = [QUERIES[0], ("FT.SEARCH", "missing", "*"), ("FT.DROPINDEX", "i", "DD")]
    with node.connect() as monitor, node.connect() as c:
        c.pipeline([("CONFIG", "SET", "slowlog-log-slower-than", 0), ("CONFIG", "RESETSTAT")])
        monitor.call("MONITOR")
        c.pipeline(commands)
        assert [tuple(word.decode() for word in entry[3]) for entry in c.call("SLOWLOG", "GET", 3)] == commands[::-1]
        assert [tuple(monitor.receive().split('"')[1::2]) for _ in commands] == commands
    stats = node.info("commandstats")
    assert stats["cmdstat_ft.search"].startswith("calls=2,") and "failed_calls=1" in stats["cmdstat_ft.search"]
    assert stats["cmdstat_ft.dropindex"].startswith("calls=1,")


def test_a_pause_of_writes_stops_only_the_drop(node):
    with node.connect() as c:
        node.call("CLIENT", "PAUSE", 100_000, "WRITE")
        c.send("FT.DROPINDEX", "i", "DD")
        assert not select.select([c.sock], [], [], 0.1)[0] and len(found(node)) == 3
        node.call("CLIENT", "UNPAUSE")
        assert c.receive() == "OK"


def test_a_search_tracks_no_keys_and_later_reads_do(node):
    with node.connect() as c, node.connect() as listener:
        c.call("CLIENT", "TRACKING", "ON", "REDIRECT", listener.call("CLIENT", "ID"))
        listener.call("SUBSCRIBE", "__redis__:invalidate")
        c.pipeline([QUERIES[0], ("HGET", key(1), "n")])
        for name in ("i", key(0), key(1)):
            node.call("HSET", name, "n", 7)
        assert listener.receive()[2] == [key(1)]


def test_a_reply_beyond_the_memory_limit_is_an_error(node):
    reset(node, range(6), "payload", "x" * 1_000_000)
    refused(node, "^ERR", *QUERIES[0])
    assert len(node.call(*QUERIES[0], "LIMIT", 0, 2)) == 5


def test_the_proxy_passes_searches_and_cursors(node, start_proxy):
    with start_proxy(node.port).wait_fit([node]).connect() as c:
        assert len(found(c)) == 3
        cursor = c.call(*QUERIES[1], "WITHCURSOR", "COUNT", 2)[1]
        assert c.call("FT.CURSOR", "READ", "i", cursor)[1] == 0
