"""Cursors of FT.AGGREGATE: any node reads them, only their user may, and they are bounded."""

import itertools

import pytest
import redis
from searching import counter, log_in, refused, reset, shared_cluster
from support.cluster import eventually

pytestmark = pytest.mark.slow_elections
AGGREGATE = ("FT.AGGREGATE", "i", "*", "LOAD", 2, "@n", "@payload", "WITHCURSOR", "COUNT", 2)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    for cluster in shared_cluster(tmp_path_factory.mktemp("cursors"), 2, "queue-memory-limit=64mb"):
        yield cluster.nodes


def read(cursor, *options):
    return ("FT.CURSOR", "READ", "i", cursor, *options)


def drop(nodes):
    nodes[0].call("FLUSHALL")
    eventually(lambda: not any(counter(node, "cursors") for node in nodes), "the cursors are gone with their index")


def test_any_node_reads_the_rows_of_the_first_moment(nodes):
    reset(nodes[0], range(11), "payload", "x" * 100_000)
    (_, *rows), first = nodes[0].call(*AGGREGATE)
    nodes[0].call("DEL", *nodes[0].call("KEYS", "*"))
    cursor, turns = first, itertools.cycle(nodes[::-1])
    while cursor:
        (_, *page), cursor = next(turns).call(*read(cursor, "COUNT", 3))
        assert len(page) == 3
        rows += page
    assert sorted((int(row[1]), row[3]) for row in rows) == [(n, b"x" * 100_000) for n in range(11)]
    for node in nodes:
        refused(node, "^Cursor not found", *read(first))


def test_a_forwarded_page_has_the_protocol_of_its_reader(nodes):
    reset(nodes[0], range(9))
    cursor = nodes[0].call(*AGGREGATE)[1]
    with redis.Redis(port=nodes[1].port, protocol=3) as client:
        assert len(client.execute_command(*read(cursor))[0][b"results"]) == 2
    assert nodes[1].call("FT.CURSOR", "DEL", "i", cursor) == "OK"
    refused(nodes[0], "^Cursor does not exist", "FT.CURSOR", "DEL", "i", cursor)


def test_bad_requests_leave_the_cursor(nodes):
    reset(nodes[0], range(3))
    nodes[0].call("FT.CREATE", "other", "PREFIX", 1, "d:", "SCHEMA", "n", "NUMERIC")
    cursor = nodes[0].call(*AGGREGATE)[1]
    for node in nodes:
        for bad in (read("x"), read(-1), read(0), read(2**63 - 1), read(cursor, "COUNT", -1), read(cursor, "MORE")):
            refused(node, "^Bad|not found|syntax", *bad)
        refused(node, "not found", "FT.CURSOR", "READ", "other", cursor)
    assert nodes[1].call(*read(cursor, "COUNT", 2**63 - 1))[1] == 0


def test_only_its_user_reads_a_cursor_and_only_while_permitted(nodes):
    reset(nodes[0], range(9))
    with log_in(nodes[0], "ann", "~d:*", "+@all") as near, log_in(nodes[1], "ann", "~d:*", "+@all") as far:
        cursor = near.call(*AGGREGATE)[1]
        for node in nodes:
            refused(node, "not found", *read(cursor))
            refused(node, "does not exist", "FT.CURSOR", "DEL", "i", cursor)
        assert far.call(*read(cursor))[1] == cursor
        nodes[0].call("ACL", "SETUSER", "ann", "resetkeys")
        for c in (far, near):
            refused(c, "NOPERM", *read(cursor))
    nodes[0].call("ACL", "DELUSER", "ann")
    with log_in(nodes[0], "ann", "~*", "+@all") as successor:
        refused(successor, "not found", *read(cursor))


def test_that_check_detects_a_cursor_without_an_owner(make_cluster):
    cluster = make_cluster()
    cluster.environment = {"QUORATE_INJECT_BUG": "CursorIgnoresOwner"}
    node = cluster.start(1).nodes[0]
    if "BREAKS ITS PROMISES" not in node.log():
        pytest.skip("this build has no injected bugs")
    with pytest.raises(pytest.fail.Exception, match="DID NOT RAISE"):
        test_only_its_user_reads_a_cursor_and_only_while_permitted([node, node])


def test_cursors_are_bounded_in_time_number_and_memory(nodes):
    drop(nodes)
    reset(nodes[0], range(3))
    with nodes[0].connect() as c:
        cursor = c.call(*AGGREGATE, "MAXIDLE", 1)[1]
        c.call(*read(c.call(*AGGREGATE[:-1], 1)[1], "MAXIDLE", 1))
        eventually(lambda: counter(nodes[0], "cursors") == 0, "both have expired")
        refused(c, "not found", *read(cursor))
        cursors = {c.call(*AGGREGATE)[1] for _ in range(128)}
        assert len(cursors) == 128 and max(cursors) < 2**31
        refused(c, "too many cursors", *AGGREGATE)
        c.call(*read(cursors.pop()))
        assert c.call(*AGGREGATE)[1]
        drop(nodes)
        reset(nodes[0], range(50), "payload", "x" * 100_000)
        replies = c.pipeline([AGGREGATE] * 5)
        assert replies[0][1] and "no memory" in str(replies[-1])
    drop(nodes)


def test_an_id_is_not_reused_after_a_restart(make_cluster):
    first, second = make_cluster(["shards=1", "search-timeout=0"]).start(2).nodes
    reset(first, range(9))
    old = second.call(*AGGREGATE)[1]
    second.kill()
    refused(first, "does not answer", *read(old))
    second.restart()
    new = second.call(*AGGREGATE)[1]
    refused(second, "not found", *read(old))
    eventually(lambda: first.call(*read(new)), "the other node reaches it again")
