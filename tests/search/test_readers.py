"""Searches on the nodes of a spread cluster that lack a log, which a reader executes."""

import collections
import hashlib

import pytest
import redis
from searching import counter, found, key, refused, reset
from support.cluster import Cluster, eventually
from support.resp_client import ErrorReply, as_map
from support.tls import client, settings

SETTINGS = ["shards=3", "shard-placement=spread", "replication-factor=1", "search-timeout=0", "write-timeout=30000"]
COUNT = ("FT.SEARCH", "i", "*", "LIMIT", 0, 0)


def start(cluster, readers, arguments=list):
    """Two data nodes that each lack a log, and the readers."""
    cluster.add(*arguments()).wait_answers()
    for role in ["data"] + ["reader"] * readers:
        cluster.add("--role", role, *arguments()).wait_answers()

    def is_placed(node):
        hosts = collections.Counter(n for row in node.ask("QUORATE", "SHARDS")[1:] for n in as_map(row)["nodes"])
        return hosts[1] == hosts[2] == 1 and node.status()["slots-to-move"] == 0

    for node in cluster.nodes:
        eventually(lambda: is_placed(node), "each data node hosts one of two logs", timeout=90)
    reset(cluster.nodes[0], range(10))
    for node in cluster.nodes[::-1]:
        eventually(lambda: attempt(node, *COUNT) == [10], f"{node} searches")
    return cluster.nodes


def attempt(node, *args):
    with node.connect(timeout=60) as connection:
        return connection.pipeline([args])[0]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("readers"), SETTINGS) as cluster:
        yield start(cluster, readers=1)


@pytest.mark.parametrize("protocol", [2, 3])
def test_a_data_node_replies_as_the_reader_does(nodes, protocol):
    reset(nodes[0], range(30), "tag", "a", "text", "some words")
    gateway, reader = (redis.Redis(port=node.port, protocol=protocol, decode_responses=True) for node in (nodes[1], nodes[2]))
    for line in [
        ("FT.SEARCH", "i", "@n:[3 20] words", "SORTBY", "n", "WITHSCORES"),
        ("FT.AGGREGATE", "i", "*", "GROUPBY", 1, "@tag", "REDUCE", "SUM", 1, "@n"),
        ("FT.TAGVALS", "i", "tag"),
        ("EVAL_RO", "return redis.call('FT.SEARCH', 'i', '*', 'SORTBY', 'n')", 0),
    ]:
        assert gateway.execute_command(*line) == reader.execute_command(*line)
    assert int(gateway.ft("i").info()["num_docs"]) == 30
    assert counter(nodes[1], "queries") == 0 < counter(nodes[2], "queries")


def test_a_search_sees_a_new_index_and_every_write(nodes):
    with nodes[0].connect() as writer, nodes[1].connect() as searcher:
        reset(nodes[0])
        for n in range(30):
            writer.call("HSET", key(n), "n", n)
            assert searcher.call(*COUNT) == [n + 1]
        assert searcher.pipeline([("DEL", key(0)), COUNT, ("DEL", key(1)), COUNT]) == [1, [29], 1, [28]]
        refused(searcher, "(?i)syntax", "FT.SEARCH", "i", "@n:[")
        writer.call("FT.DROPINDEX", "i")
        refused(searcher, "^No such index i$", *COUNT)


def test_large_requests_replies_and_cursors(nodes):
    reset(nodes[0], range(300), "tag", "wanted", "padding", "x" * 10_000)
    tags = "|".join(f"{n:0100}" for n in range(4000)) + "|wanted"
    line = ("FT.SEARCH", "i", f"@tag:{{{tags}}}", "SORTBY", "n", "LIMIT", 0, 300)
    reply = nodes[0].call(*line)
    assert len(reply) == 601 and reply == nodes[2].call(*line)

    page, cursor = nodes[0].call("FT.AGGREGATE", "i", "*", "LOAD", 1, "n", "WITHCURSOR", "COUNT", 100)
    rows = page[1:]
    while cursor:
        page, cursor = nodes[len(rows) // 100 % 2].call("FT.CURSOR", "READ", "i", cursor)
        rows += page[1:]
    assert sorted(int(row[1]) for row in rows) == list(range(300))


def test_transactions_and_scripts(nodes):
    reset(nodes[0], range(5))
    with nodes[1].connect() as c:
        c.call("CLIENT", "SETNAME", "ann")
        steps = [("CLIENT", "GETNAME"), COUNT, ("HGET", key(3), "n"), ("CLIENT", "GETNAME"), ("FT.SEARCH", "none", "*")]
        *replies, error = c.pipeline([("MULTI",), *steps, ("EXEC",)])[-1]
        assert replies == [b"ann", [5], b"3", b"ann"] and isinstance(error, ErrorReply)

        for changes in (False, True):
            c.call("WATCH", *map(key, range(5)))
            nodes[0].call("HSET", key(1) if changes else "other", "n", 7)
            assert c.pipeline([("MULTI",), COUNT, ("EXEC",)])[-1] == (None if changes else [[5]])

        script = "return redis.call('HGET', redis.call('FT.SEARCH', 'i', '@n:[4 4]', 'NOCONTENT')[2], 'n')"
        assert c.call("EVAL_RO", script, 0) == b"4"
        assert c.call("EVALSHA_RO", hashlib.sha1(script.encode()).hexdigest(), 0) == b"4"


def test_a_tracking_client_does_not_cache_what_the_reader_has_read(nodes):
    reset(nodes[0], range(5))
    with nodes[1].connect() as c, nodes[1].connect() as pushes:
        c.call("CLIENT", "TRACKING", "ON", "REDIRECT", pushes.call("CLIENT", "ID"))
        pushes.call("SUBSCRIBE", "__redis__:invalidate")
        for _ in range(3):
            c.pipeline([("MULTI",), COUNT, ("HGET", key(3), "n"), ("EXEC",)])
            assert pushes.receive() == [b"message", b"__redis__:invalidate", None]


def test_permissions_and_the_drop_of_documents(nodes):
    reset(nodes[0], range(600))
    nodes[0].call("SET", "other", 1)
    nodes[0].call("ACL", "SETUSER", "limited", "reset", "on", "nopass", "~other", "+@all")
    with nodes[1].connect(timeout=60) as c:
        c.call("AUTH", "limited", "any")
        refused(c, "NOPERM", *COUNT)
        assert as_map(nodes[1].call("ACL", "LOG")[0])["username"] == "limited"
        assert c.pipeline([("MULTI",), COUNT, ("EXEC",)])[-1][0].code == "NOPERM"

        nodes[0].call("ACL", "SETUSER", "limited", "~d:*", "-unlink")
        assert c.call(*COUNT) == [600]
        refused(c, "NOPERM", "FT.DROPINDEX", "i", "DD")
        assert len(found(c)) == 600

        nodes[0].call("ACL", "SETUSER", "limited", "+unlink")
        assert c.pipeline([("FT.DROPINDEX", "i", "DD"), ("FT._LIST",), ("DBSIZE",)]) == ["OK", [], 1]


@pytest.mark.extended
def test_clients_and_the_bus_may_use_tls(make_cluster, certificates):
    cluster = make_cluster(SETTINGS)
    gateway, *_ = start(cluster, 1, lambda: settings(certificates, next(cluster.ports), tls_cluster="yes"))
    port = int(gateway.call("CONFIG", "GET", "tls-port")[1])
    assert client(certificates, port).ft("i").search("*").total == 10


@pytest.mark.extended
def test_searches_survive_all_but_the_last_reader(make_cluster):
    gateway, _, first, second = start(make_cluster(SETTINGS), readers=2)

    def assert_searches():
        assert [attempt(gateway, *COUNT) for _ in range(4)] == [[10]] * 4

    def wait_chosen(reader):
        """The gateway forwards only to a reader that has answered its periodic probe."""
        before = counter(reader, "queries")
        eventually(lambda: attempt(gateway, *COUNT) and counter(reader, "queries") > before, f"the gateway forwards to {reader}")

    wait_chosen(second)
    first.stop()
    assert_searches()
    eventually(lambda: not gateway.members()[first.number]["reachable"], "the reader is known to hang")
    first.cont()
    wait_chosen(first)
    second.kill()
    assert_searches()

    first.kill()
    assert attempt(gateway, *COUNT).code == "TRYAGAIN"
    eventually(lambda: not gateway.members()[first.number]["reachable"], "the reader is known to be down")
    assert attempt(gateway, "FT.DROPINDEX", "i", "DD").code == "TRYAGAIN"
    assert attempt(gateway, "EVAL_RO", "return redis.call('FT.SEARCH', 'i', '*')", 0).code == "TRYAGAIN"
    gateway.call("HSET", key(10), "n", 10)

    second.restart()
    replies = []
    eventually(lambda: replies.append(attempt(gateway, *COUNT)) or not isinstance(replies[-1], ErrorReply), "a reader is back")
    assert replies[-1] == [11] and {error.code for error in replies[:-1]} <= {"TRYAGAIN", "LOADING"}


@pytest.mark.extended
def test_a_reader_is_limited_by_its_host_and_not_by_maxmemory(make_cluster):
    gateway, other, reader = start(make_cluster(SETTINGS), readers=1)
    for n in range(60):
        gateway.call("SETRANGE", f"ballast:{n}", 1 << 20, "x", timeout=60)
    gateway.call("CONFIG", "SET", "maxmemory", "10mb")
    reader.terminate()
    reader.restart()
    eventually(lambda: attempt(other, *COUNT) == [10], "the reader has built its index again")
    assert b"this reader" not in b"".join(reader.status()["warnings"])

    gateway.call("CONFIG", "SET", "maxmemory", 0)
    reader.call("CONFIG", "SET", "host-memory", "100mb")
    eventually(lambda: b"this reader stores all shards" in b"".join(reader.status()["warnings"]), "status warns")
    gateway.call("FT.CREATE", "paused", "PREFIX", 1, "d:", "SCHEMA", "n", "NUMERIC")
    assert attempt(other, "FT.SEARCH", "paused", "*").code == "OOM"
    assert reader.call("SET", "written", 1) == "OK"
