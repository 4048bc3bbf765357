"""A search sees every acknowledged write on any node, or fails. Long queries and FT.DROPINDEX DD do not disturb other clients."""

import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from searching import CREATE, counter, endless_query, found, key, refused, reset, shared_cluster, wait_running
from support.active_regions import group, merge, order
from support.cluster import eventually
from support.resp_client import ErrorReply, as_map, encode

pytestmark = pytest.mark.slow_elections


@pytest.fixture(scope="module", params=["shared", "separate"])
def nodes(request, tmp_path_factory):
    for cluster in shared_cluster(tmp_path_factory.mktemp("search"), 3, "shards=3", f"shard-logs={request.param}"):
        yield cluster.nodes


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    for cluster in shared_cluster(tmp_path_factory.mktemp("search"), 1):
        yield cluster.nodes[0]


@pytest.mark.parametrize("mode", [("READONLY",), ("QUORATE", "REDIRECT", "ON")])
def test_another_node_sees_a_new_index_and_every_write(nodes, mode):
    with nodes[0].connect() as writer, nodes[1].connect() as reader:
        reader.call(*mode)
        reset(nodes[0])
        for n in range(20):
            writer.call("HSET", key(n), "n", n)
            count = int(as_map(reader.call("FT.INFO", "i"))["num_docs"]) if n % 2 else len(found(reader))
            assert count == n + 1
        writer.call("FT.DROPINDEX", "i")
        refused(reader, "^No such index i$", "FT.SEARCH", "i", "*")
        refused(reader, "^Unknown index name$", "FT.INFO", "i")


def test_expired_keys_and_fields_are_gone_on_an_idle_cluster(nodes):
    reset(nodes[0], range(6), "tag", "a")
    for n in range(6):
        nodes[0].call(*(("PEXPIRE", key(n), 20) if n % 2 else ("HPEXPIRE", key(n), 20, "FIELDS", 1, "tag")))
        time.sleep(0.03)
        assert found(nodes[n % 3], "@tag:{a}") == [key(later) for later in range(n + 1, 6)]


def test_transactions_are_whole_and_neither_side_starves(nodes):
    reset(nodes[0], range(8))
    done, counts = threading.Event(), [0] * 5

    def work(number):
        with nodes[number % 3].connect(timeout=120) as c:
            try:
                while min(counts) < 10 and not done.is_set():
                    if number < 2:
                        moves = [("HINCRBY", key((counts[number] + by) % 8), "n", by) for by in (1, 2, -3)]
                        assert len(c.pipeline([("MULTI",), *moves, ("EXEC",)])[-1]) == 3
                    else:
                        assert c.call("FT.AGGREGATE", "i", "*", "GROUPBY", 0, "REDUCE", "SUM", 1, "@n", "AS", "sum")[1] == [b"sum", b"28"]
                    counts[number] += 1
            finally:
                done.set()

    with ThreadPoolExecutor(5) as pool:
        list(pool.map(work, range(5)))


def test_a_drop_deletes_exactly_the_documents(nodes):
    reset(nodes[0], range(1200))
    with nodes[1].connect(timeout=120) as c:
        c.pipeline([("SET", "d:string", 1), ("HSET", "d:invalid", "n", "x"), ("HSET", "other", "n", 1), ("FT.ALIASADD", "alias", "i")])
        refused(c, ".", "FT.DROPINDEX", "i", "DD", "MORE")
        assert c.call("FT.DROPINDEX", "alias", "DD") == "OK"
        refused(c, "^Unknown index name$", "FT.DROPINDEX", "i", "DD")
    assert sorted(nodes[2].call("KEYS", "*")) == [b"d:invalid", b"d:string", b"other"]


def test_a_search_and_a_drop_find_migrating_keys(make_cluster):
    node = make_cluster(["shards=1", "shard-logs=separate", "search-timeout=0", "write-timeout=120000"]).start(1).nodes[0]
    reset(node, range(3000))
    node.call("CONFIG", "SET", "shards", 4)

    def has_spread():
        assert len(set(found(node))) == 3000
        return any(node.call("QUORATE", "SLOTS", "OF", key(n)) for n in range(20))

    eventually(has_spread, "some keys have migrated")
    eventually(lambda: node.call("FT.DROPINDEX", "i", "DD", timeout=120), "the index is dropped")
    assert node.call("DBSIZE") == 0


@pytest.mark.parametrize(("bug", "left"), [(None, 1), ("DropDeletesChangedKeys", 0), ("DropKeepsDocuments", None)])
def test_a_drop_spares_a_key_that_is_no_longer_a_document(make_cluster, bug, left):
    cluster = make_cluster(["search-timeout=0", "write-timeout=120000"])
    cluster.environment = {"QUORATE_INJECT_BUG": bug} if bug else {}
    node = cluster.start(1).nodes[0]
    if bug and "BREAKS ITS PROMISES" not in node.log():
        pytest.skip("this build has no injected bugs")
    reset(node, range(2000))
    with node.connect() as slow, node.connect(timeout=120) as dropping:
        slow_id = slow.call("CLIENT", "ID")
        slow.send(*endless_query(node))
        wait_running(node, 1)
        # The list of documents waits for this change, which waits for the query.
        node.call("HSET", key(0), "n", 5)
        dropping.send("FT.DROPINDEX", "i", "DD")
        wait_running(node, 2)
        node.call("SET", key(1), "precious")
        node.call("HSET", key(2), "n", 5)
        node.call("CLIENT", "KILL", "ID", slow_id)
        assert dropping.receive() == "OK"
    keys = node.call("KEYS", "*")
    assert len(keys) > 1 if left is None else keys == [key(1)] * left


def test_an_interrupted_drop_can_be_repeated(node):
    reset(node, range(10))
    with node.connect() as slow, node.connect() as dropping:
        slow.send(*endless_query(node))
        wait_running(node, 1)
        node.call("DEL", key(0))
        dropping.send("FT.DROPINDEX", "i", "DD")
        wait_running(node, 2)
        node.call("CLIENT", "KILL", "TYPE", "NORMAL")
    wait_running(node, 0)
    assert len(found(node)) == 10
    assert node.call("FT.DROPINDEX", "i", "DD") == "OK" and node.call("DBSIZE") == 0


def test_a_timeout_is_an_error_and_waiting_does_not_count(node):
    reset(node, range(3000))
    endless, before = endless_query(node), counter(node, "timeouts")
    refused(node, "^Timeout limit was reached", *endless, "TIMEOUT", 1)
    node.call("CONFIG", "SET", "search-timeout", 1)
    refused(node, "^Timeout limit was reached", *endless)
    node.call("CONFIG", "SET", "search-timeout", 0)
    with node.connect() as waiting:
        with node.connect() as slow:
            slow.send(*endless)
            wait_running(node, 1)
            node.call("DEL", key(0))
            waiting.send("FT.AGGREGATE", "i", "@n:[0 +inf]", "TIMEOUT", 1000, "GROUPBY", 0, "REDUCE", "MIN", 1, "@n", "AS", "least")
            time.sleep(1.1)
            wait_running(node, 2)
        assert waiting.receive()[1] == [b"least", b"1"]
    assert counter(node, "timeouts") == before + 2


def test_long_queries_block_no_other_client_and_end_with_their_own(node):
    reset(node, [1])
    endless, clients = endless_query(node), [node.connect() for _ in range(10)]
    for client in clients:
        client.send(*endless)
    wait_running(node, 10)
    assert node.call("SET", "other", 1) == "OK" and found(node, "@n:[1 1]") == [key(1)]
    node.call("DEL", key(1))
    refused(node, "TRYAGAIN", "EVAL_RO", "return redis.call('FT.SEARCH', 'i', '*')", 0)
    assert node.call("CLIENT", "KILL", "TYPE", "NORMAL") >= 10
    wait_running(node, 0)
    for client in clients:
        client.close()


@pytest.mark.extended
def test_write_timeout_limits_waiting_and_the_searches_of_a_transaction(make_cluster):
    node = make_cluster(["search-timeout=0"]).start(1).nodes[0]
    reset(node, [1])
    endless = endless_query(node)
    eventually(lambda: len(found(node)) == 2, "the document is indexed")
    with node.connect(timeout=120) as slow, node.connect(timeout=120) as other:
        replies = slow.pipeline([["MULTI"], endless, ["FT.SEARCH", "i", "*"], ["EXEC"]])[-1]
        assert ["half of write-timeout" in str(reply) for reply in replies] == [True, True]
        slow.send(*endless)
        wait_running(node, 1)
        other.call("DEL", key(1))
        refused(other, "TRYAGAIN", "FT.SEARCH", "i", "*")


def test_a_slow_reader_does_not_hold_the_index(node):
    reset(node, range(20), "payload", "x" * 1_000_000)
    with node.connect() as slow:
        slow.send("FT.SEARCH", "i", "*", "LIMIT", 0, 20)
        slow.sock.shutdown(socket.SHUT_WR)
        slow.sock.recv(1, socket.MSG_PEEK)
        node.call("DEL", key(0))
        assert len(found(node)) == 19
        assert len(slow.receive()) == 41


def test_a_search_fails_on_a_witness_and_without_a_majority(make_cluster):
    cluster = make_cluster(["write-timeout=2600", "shards=1"]).start(2)
    witness = cluster.add("--role", "witness")
    eventually(lambda: len(witness.members()) == 3, "the witness has joined")
    leader, follower = cluster.nodes[:2]
    eventually(lambda: leader.call("FT._LIST") or leader.call(*CREATE), "the index exists")
    eventually(lambda: found(follower) == [], "the follower searches")
    refused(witness, "WITNESS|LOADING", "FT.SEARCH", "i", "*")
    with follower.connect() as known, follower.connect() as unknown:
        for c in (known, unknown):
            c.call("READONLY")
        witness.kill()
        leader.kill()
        known.send("FT.SEARCH", "i", "*")
        unknown.send("FT.SEARCH", "missing", "*")
        assert known.receive().code == unknown.receive().code == "NOQUORUM"


def test_a_region_searches_its_forwarded_writes(region):
    east, west = region("east"), region("west")
    group(east, west)
    order(east, "WRITERS", "d:east:", "east")
    order(east, "WRITERS", "d:west:", "west")
    merge(east, west)
    with west.connect(timeout=60) as c:
        reply = c.pipeline([CREATE, ("HSET", "d:west:1", "n", 1), ("HSET", "d:east:1", "n", 1), ("FT.SEARCH", "i", "*", "NOCONTENT")])[-1]
        assert reply.code == "TRYAGAIN" if isinstance(reply, ErrorReply) else reply == [2, b"d:east:1", b"d:west:1"]
        refused(c, "CROSSREGION", "FT.DROPINDEX", "i", "DD")
        assert len(found(east)) == 2
        assert c.pipeline([("DEL", "d:west:1"), ("HSET", "d:shared", "n", 1), ("FT.DROPINDEX", "i", "DD")]) == [1, 1, "OK"]
    merge(east, west)
    assert west.call("KEYS", "*") == west.call("FT._LIST") == []


def test_a_restarted_node_passes_searches_on_until_it_has_its_index(make_cluster):
    cluster = make_cluster(["shards=1"]).start(3)
    node = cluster.others(cluster.leader())[0]
    reset(node, range(3000), "padding", "x" * 100)
    node.call("ACL", "SETUSER", "other", "on", "nopass", "~other:*", "+@all")
    node.terminate()
    node.args += ["--set", "search-memory-limit=1"]
    node.restart()
    eventually(lambda: node.status()["ready"], "the node is ready")

    with node.connect() as connection:
        connection.call("HSET", key(3000), "n", 3000)
        total, *rows = connection.call("FT.SEARCH", "i", "*", "LIMIT", 0, 10000)
        assert (total, len(rows)) == (3001, 6002), "a reply of several chunks"
        _, cursor = connection.call("FT.AGGREGATE", "i", "*", "LOAD", 1, "n", "WITHCURSOR", "COUNT", 3000)
        assert connection.call("FT.CURSOR", "READ", "i", cursor)[1] == 0
        refused(connection, "(?i)syntax", "FT.SEARCH", "i", "@n:[")
        connection.call("AUTH", "other", "any")
        refused(connection, "NOPERM", "FT.SEARCH", "i", "*")
    assert counter(node, "forwarded_while_loading") == 3

    def running():
        return sum(counter(other, "running_queries") for other in cluster.others(node))

    with node.connect() as connection:
        client = connection.call("CLIENT", "ID")
        connection.sock.sendall(encode(*endless_query(node), "TIMEOUT", 0))
        eventually(lambda: running() == 1, "another node runs the search")
        node.call("CLIENT", "KILL", "ID", client)
        eventually(lambda: running() == 0, "the search has ended with its client")

    node.call("CONFIG", "SET", "search-memory-limit", 0)
    eventually(lambda: counter(node, "indexes_loading") == 0, "the index is built")
    assert len(found(node)) == 3002 and counter(node, "forwarded_while_loading") == 3
