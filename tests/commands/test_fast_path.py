"""Transactions and read-only scripts have the same replies and statistics on the fast path as with ordinary dispatch."""

import pytest
from support.cluster import NO_FAILOVER, Cluster, eventually
from support.resp_client import encode
from test_log_entries import CALL, LIBRARY, NO_WRITES, multi, with_bug

SETTINGS = [*NO_FAILOVER, "shards=1"]
LIMITED = ("ACL", "SETUSER", "limited", "on", ">secret", "~k", "~n", "+@all", "-incr")

PIPELINES = [
    multi(("GET", "k"), ("GET", "none")),
    multi(("SET", "k", "w"), ("INCR", "n"), ("GET", "k")),
    multi(),
    multi(("GET", "other")),
    multi(("PFCOUNT", "n")),
    multi(("LPUSH", "k", 1), ("GET", "k")),
    multi(("GET",), ("SET", "k", "w")),
    multi(("NOSUCH",), ("SET", "k", "w")),
    multi(("MULTI",), ("DEL", "k")),
    multi(("SELECT", 1), ("SET", "k", "w"), ("SELECT", 0), ("GET", "k")),
    multi(("BLPOP", "n", 0), ("EVAL", CALL, 0, "GET", "k")),
    multi(("SET", "k", "x" * 70_000), ("STRLEN", "k")),
    multi(*[("INCR", "n")] * 3000),
    [*multi(("INCR", "n")), *multi(("GET", "n")), ("GET", "n"), *multi(("INCR", "n"))],
    [("SET", "k", "w"), *multi(("GET", "k")), ("EXEC",)],
    [("MULTI",), ("SET", "k", "w"), ("DISCARD",), ("GET", "k")],
    [("WATCH", "k"), ("SET", "k", "w"), *multi(("SET", "k", "x"))],
    [("EVAL_RO", CALL, 1, "k", "GET", "k")] * 40,
    [("EVAL_RO", CALL, 1, "other", "GET", "other"), ("EVAL_RO", CALL, 0, "SET", "k", "w")],
    [("EVAL", NO_WRITES, 0, "GET", "k"), ("EVAL", CALL, 0, "SET", "k", "w"), ("FCALL", "call", 0, "GET", "k")],
    [("EVAL_RO", CALL, 2, "k"), ("EVAL_RO", CALL, "x"), ("EVALSHA_RO", "0" * 40, 0), ("FCALL_RO", "none", 0), ("EVAL_RO", CALL)],
]


def statistics(node):
    """The calls and failures of each command, and the errors by code. The commands of the test itself are left out."""
    commands = {
        name: [field for field in line.split(",") if not field.startswith("usec")]
        for name, line in node.info("commandstats").items()
        if not name.startswith(("cmdstat_client", "cmdstat_info", "cmdstat_config"))
    }
    return commands, node.info("errorstats")


def outcome(node, pipeline, is_fast, user=None, setting=None):
    node.call("FLUSHALL")
    node.call("SET", "k", "v")
    with node.connect() as connection:
        if user:
            connection.call("AUTH", user, "secret")
        if not is_fast:
            connection.call("CLIENT", "TRACKING", "ON", "OPTIN")
        if setting:
            node.call("CONFIG", "SET", *setting)
            eventually(lambda: isinstance(connection.pipeline([("SET", "k", "v")])[0], Exception), "writes are refused")
        node.call("CONFIG", "RESETSTAT")
        replies, counted = repr(connection.pipeline(pipeline)), statistics(node)
        if setting:
            node.call("CONFIG", "SET", setting[0], 0)
            eventually(lambda: not isinstance(connection.pipeline([("SET", "probe", "v")])[0], Exception), "writes are accepted")
    return replies, counted, node.call("MGET", "k", "n")


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("fast"), SETTINGS) as cluster:
        leader = cluster.start(1).leader()
        leader.call("FUNCTION", "LOAD", LIBRARY)
        leader.call(*LIMITED)
        yield leader
        assert not cluster.complaints()


@pytest.mark.parametrize("user", [None, "limited"])
def test_both_paths_agree(node, user):
    for pipeline in PIPELINES:
        assert outcome(node, pipeline, True, user) == outcome(node, pipeline, False, user), str(pipeline)[:200]


@pytest.mark.parametrize("setting", [("min-replicas-to-write", 2), ("maxmemory", 1)])
def test_both_paths_agree_while_writes_are_refused(node, setting):
    for pipeline in [*PIPELINES[:5], multi(("DEL", "k")), PIPELINES[-2]]:
        assert outcome(node, pipeline, True, setting=setting) == outcome(node, pipeline, False, setting=setting), pipeline


def test_a_transaction_may_arrive_in_any_two_parts(node):
    request = b"".join(encode(*command) for command in multi(("INCR", "parts"), ("GET", "parts")))
    with node.connect() as connection:
        connection.call("DEL", "parts")
        for cut in range(1, len(request)):
            connection.sock.sendall(request[:cut])
            # A round trip on another connection lets the node read the first part.
            node.call("PING")
            connection.sock.sendall(request[cut:])
            assert [connection.receive() for _ in range(4)][-1] == [cut, b"%d" % cut]


def test_the_replies_before_exec_arrive_without_a_quorum(make_cluster):
    cluster = make_cluster([*SETTINGS, "write-timeout=60000", "quorum-loss-disconnect=no"]).start(3)
    leader = cluster.leader()
    with leader.connect() as connection:
        connection.call("SET", "k", "v")
        for other in cluster.others(leader):
            other.kill()
        connection.sock.sendall(b"".join(encode(*command) for command in multi(("SET", "k", "w"))))
        assert [connection.receive(), connection.receive()] == ["OK", "QUEUED"]


@pytest.mark.parametrize("bug", ["FastMultiUnchecked"])
def test_the_comparison_finds_an_unchecked_command(make_cluster, bug):
    (node,) = with_bug(make_cluster, bug, 1).nodes
    node.call(*LIMITED)
    assert outcome(node, PIPELINES[1], True, "limited") != outcome(node, PIPELINES[1], False, "limited")
