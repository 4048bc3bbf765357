"""Requests take no log entry that they do not need, and keep their order, isolation and memory limits (R1, R2, R4, R18, R203)."""

import time
from contextlib import ExitStack

import pytest
from support.cluster import NO_FAILOVER, Cluster, eventually
from support.resp_client import ErrorReply, as_map, encode

SETTINGS = [*NO_FAILOVER, "shards=1"]
CALL = "return redis.call(unpack(ARGV))"
NO_WRITES = "#!lua flags=no-writes\n" + CALL
LIBRARY = """#!lua name=reads
redis.register_function{function_name='call', flags={'no-writes'}, callback=function(_, args) return redis.call(unpack(args)) end}"""


def multi(*commands):
    return [("MULTI",), *commands, ("EXEC",)]


REQUESTS = {
    "MULTI": multi,
    "EVAL_RO": lambda command: [("EVAL_RO", CALL, 0, *command)],
    "EVAL with no-writes": lambda command: [("EVAL", NO_WRITES, 0, *command)],
    "FCALL": lambda command: [("FCALL", "call", 0, *command)],
    "a script in MULTI": lambda command: multi(("PING",), ("EVAL_RO", CALL, 0, *command)),
}


def ask(connection, request):
    reply = connection.pipeline(request)[-1]
    return reply[-1] if request[-1] == ("EXEC",) and isinstance(reply, list) else reply


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("entries"), SETTINGS) as cluster:
        cluster.start(3).leader().call("FUNCTION", "LOAD", LIBRARY)
        yield cluster
        cluster.assert_digests_equal()
        assert not cluster.complaints()


@pytest.fixture(params=["leader", "follower"])
def node(request, shared):
    leader = shared.leader()
    leader.call("FLUSHALL")
    return leader if request.param == "leader" else shared.others(leader)[0]


def entries(node):
    return node.digest()[0]


def test_a_mixed_pipeline_takes_few_entries(node):
    with node.connect() as connection:
        before = entries(node)
        replies = connection.pipeline([command for _ in range(3000) for command in (("GET", "n"), ("INCR", "n"), ("PUBLISH", "c", "m"))])
        assert [int(value or 0) for value in replies[::3]] == list(range(3000))
        assert entries(node) - before <= 50


@pytest.mark.parametrize("kind", REQUESTS)
def test_a_request_that_cannot_write_takes_no_entry(node, kind):
    with node.connect() as connection:
        connection.call("SET", "k", "v")
        before = entries(node)
        assert [ask(connection, REQUESTS[kind](("GET", "k"))) for _ in range(50)] == [b"v"] * 50
        assert entries(node) - before <= 5


@pytest.mark.parametrize("kind", REQUESTS)
def test_the_read_path_and_the_log_give_the_same_replies(node, kind):
    lines = ["GET s", "GET", "SORT_RO s BY nosort", "HGETALL h", "MGET k none", "DBSIZE", "TTL k", "OBJECT IDLETIME k", "NOSUCH", "DEL none", "PFCOUNT none"]
    with node.connect() as connection:
        connection.pipeline([("SET", "k", "v"), ("SADD", "s", *"qwertz"), ("HSET", "h", "f", 1)])
        for line in lines:
            request = REQUESTS[kind](line.split())
            assert repr(ask(connection, [("DEL", "none"), *request])) == repr(ask(connection, request)), line


def expired_keys_are_gone(node, kind="MULTI"):
    with node.connect() as connection:
        request, seen = REQUESTS[kind](("GET", "brief")), []
        for _ in range(10):
            connection.call("SET", "brief", "v", "PX", 5)
            time.sleep(0.02)
            *_, reply, echo = connection.pipeline([*request, ("ECHO", "behind")])
            assert echo == b"behind"
            seen.append(reply[-1] if isinstance(reply, list) else reply)
        return seen == [None] * 10


@pytest.mark.parametrize("kind", REQUESTS)
def test_a_key_that_expires_between_entries_is_gone(node, kind):
    assert expired_keys_are_gone(node, kind)


def watch_aborts(node):
    with node.connect() as connection:
        connection.call("WATCH", "w")
        assert connection.pipeline(multi(("EXISTS", "w")))[-1] == [0]
        connection.call("WATCH", "w")
        node.call("SET", "w", 1)
        return connection.pipeline(multi(("EXISTS", "w")))[-1] is None


def messages_follow_writes(node):
    with node.connect() as publisher, node.connect() as subscriber:
        subscriber.call("SUBSCRIBE", "written")
        slow = "for _ = 1, 1e6 do end return redis.call('incr', KEYS[1])"
        seen = []
        for _ in range(10):
            publisher.sock.sendall(encode("EVAL", slow, 1, "m") + encode("PUBLISH", "written", "m"))
            subscriber.receive()
            seen.append(int(node.call("GET", "m") or 0))
            assert [publisher.receive(), publisher.receive()] == [len(seen), 1]
        return seen == list(range(1, 11))


def large_replies_narrow_the_window(node, first=(), read=("GET", "big")):
    """A connection that has had only small replies then asks for 300 MB, and reads nothing."""
    node.call("SET", "big", bytes(300_000))
    with node.connect() as connection:
        connection.pipeline([("SET", "small", 1), ("GET", "small")] * 5000)
        connection.sock.sendall(b"".join(encode(*command) for command in first) + (encode("INCR", "done") + encode(*read)) * 1000)
        eventually(lambda: node.call("GET", "done"), "the pipeline has begun")
        time.sleep(0.5)
        return int(node.call("GET", "done")) < 250


COPY, GET = ("COPY", "big", "grown"), ("GET", "grown")
# What is stored beforehand, what starts the pipeline, and the read.
HIDDEN_SIZES = {
    "SETRANGE": ([], [("SETRANGE", "grown", 300_000, "x")], GET),
    "COPY": ([], [COPY], GET),
    "MULTI": ([], multi(COPY), GET),
    "EVAL": ([], [("EVAL", CALL, 0, *COPY)], GET),
    "SWAPDB": ([("SELECT", 1), ("SET", "grown", bytes(300_000))], [("SWAPDB", 0, 1)], GET),
    "one large field": ([("HSET", "h", "big", bytes(300_000), *range(4000))], [], ("HGET", "h", "big")),
    "repeated members": ([("SADD", "s", bytes(3000))], [], ("SRANDMEMBER", "s", -100)),
}


@pytest.mark.extended_except("follower-*")
@pytest.mark.parametrize("kind", HIDDEN_SIZES)
def test_a_reply_that_is_larger_than_it_seems_narrows_the_window(node, kind):
    stored, first, read = HIDDEN_SIZES[kind]
    with node.connect() as connection:
        connection.pipeline([("PING",), *stored])
    assert large_replies_narrow_the_window(node, first, read)


def a_full_node_refuses_writes(node):
    with node.connect() as connection:
        connection.call("CONFIG", "SET", "maxmemory", 1)
        refusals = [isinstance(connection.pipeline([("SET", "k", n)])[0], ErrorReply) for n in range(5)]
        connection.call("CONFIG", "SET", "maxmemory", 0)
        return refusals[-1]


CHECKS = {
    "PlainApplyIgnoresFeature": a_full_node_refuses_writes,
    "ReadOnlyTransactionSeesExpired": expired_keys_are_gone,
    "ReadOnlyTransactionIgnoresWatch": watch_aborts,
    "ReadWindowIgnoresReplies": large_replies_narrow_the_window,
}


@pytest.mark.parametrize("check", [watch_aborts, messages_follow_writes, large_replies_narrow_the_window, a_full_node_refuses_writes])
def test_a_guarantee_holds(node, check):
    assert check(node)


def with_bug(make_cluster, bug, count, settings=()):
    cluster = make_cluster([*SETTINGS, *settings])
    cluster.environment |= {"QUORATE_INJECT_BUG": bug} if bug else {}
    cluster.start(count)
    if bug and "BREAKS ITS PROMISES" not in cluster.nodes[0].log():
        pytest.skip("this binary has no injected bugs")
    return cluster


@pytest.mark.parametrize("bug", CHECKS)
def test_a_check_finds_its_bug(make_cluster, bug):
    node = with_bug(make_cluster, bug, 1).nodes[0]
    assert not CHECKS[bug](node)


@pytest.mark.parametrize("bug", [None, "ReadOnlyRequestIsStale", "PublishOvertakesWrite"])
def test_nothing_overtakes_a_missing_quorum(make_cluster, bug):
    cluster = with_bug(make_cluster, bug, 3, ["write-timeout=60000", "quorum-loss-disconnect=no"])
    node = cluster.others(cluster.leader())[0]
    with node.connect() as reader, node.connect() as publisher, node.connect() as subscriber:
        reader.call("SCRIPT", "LOAD", CALL)
        subscriber.call("SUBSCRIBE", "c")
        for other in cluster.others(node):
            other.kill()
        reader.send("EVAL_RO", CALL, 0, "GET", "k")
        publisher.sock.sendall(encode("SET", "k", 1) + encode("PUBLISH", "c", "k"))
        for connection, cause in ((reader, "ReadOnlyRequestIsStale"), (subscriber, "PublishOvertakesWrite")):
            if bug == cause:
                assert not isinstance(connection.receive(), ErrorReply)
            else:
                connection.sock.settimeout(0.5)
                pytest.raises(TimeoutError, connection.receive)


def test_the_messages_of_a_pipeline_keep_their_order(node):
    script = "redis.call('publish', 'order', ARGV[1])"
    ways = [lambda n: [("PUBLISH", "order", n)], lambda n: multi(("PUBLISH", "order", n)), lambda n: [("EVAL", script, 0, n)]]
    ways.append(lambda n: [("EVAL", CALL, 0, "PUBLISH", "order", n)])
    with node.connect() as publisher, node.connect() as subscriber:
        subscriber.call("SUBSCRIBE", "order")
        publisher.pipeline([command for n, way in enumerate([0, 0, 1, 0, 2, 0, 3, 0, 1, 2] * 4) for command in (("SET", "k", n), *ways[way](n))])
        assert [int(subscriber.receive()[2]) for _ in range(40)] == list(range(40))


def test_a_message_follows_that_of_another_clients_earlier_transaction(node):
    with node.connect() as first, node.connect() as second, node.connect() as subscriber:
        subscriber.call("SUBSCRIBE", "shared")
        for _ in range(100):
            first.sock.sendall(b"".join(encode(*command) for command in multi(("INCR", "n"), ("PUBLISH", "shared", "first"))))
            later, receivers = second.pipeline([("INCR", "n"), ("PUBLISH", "shared", "second")])
            earlier = [first.receive() for _ in range(4)][-1][0]
            messages = [subscriber.receive()[2] for _ in range(2)]
            assert receivers >= 1
            assert later < earlier or messages == [b"first", b"second"]


@pytest.mark.parametrize("is_remote", [False, True])
def test_messages_keep_their_place_among_notifications(shared, node, is_remote):
    home, channel = shared.others(node)[0] if is_remote else node, f"mixed:{node.port}:{is_remote}"
    node.call("CONFIG", "SET", "notify-keyspace-events", "E$")
    try:
        with node.connect() as publisher, home.connect() as subscriber:
            subscriber.pipeline([("SUBSCRIBE", "__keyevent@0__:set"), ("SUBSCRIBE", channel)])
            eventually(lambda: node.call("PUBSUB", "NUMSUB", channel)[1], "the subscriber is known")
            before = entries(node)
            publisher.pipeline([command for n in range(0, 200, 2) for command in (("SET", n, 1), ("PUBLISH", channel, n + 1))])
            seen = [int(subscriber.receive()[2]) for _ in range(200)]
            assert all(seen.index(n) < seen.index(n + 1) for n in range(0, 200, 2))
            assert is_remote or seen == list(range(200)) and entries(node) - before <= 20
    finally:
        node.call("CONFIG", "SET", "notify-keyspace-events", "")


@pytest.mark.parametrize("mode", [(), ("BCAST",)])
def test_a_message_follows_the_invalidation_of_an_earlier_write(node, mode):
    with node.connect() as publisher, node.connect() as subscriber, node.connect() as cache:
        cache.pipeline([("CLIENT", "TRACKING", "ON", "REDIRECT", subscriber.call("CLIENT", "ID"), *mode), ("MGET", *range(100))])
        subscriber.pipeline([("SUBSCRIBE", "__redis__:invalidate"), ("SUBSCRIBE", "reload")])
        before = entries(node)
        publisher.pipeline([command for n in range(100) for command in (("SET", n, 1), ("PUBLISH", "reload", n))])
        assert [subscriber.receive()[2] for _ in range(200)] == [push for n in range(100) for push in ([b"%d" % n], b"%d" % n)]
        assert entries(node) - before <= 20


def test_a_queued_message_needs_its_permission_when_it_is_published(node):
    node.call("ACL", "SETUSER", "revoked", "on", "nopass", "+@all", "~*", "&*")
    with node.connect() as connection:
        connection.pipeline([("AUTH", "revoked", "any"), ("ACL", "LOG", "RESET")])
        assert "NOPERM" in str(connection.pipeline([("ACL", "SETUSER", "revoked", "resetchannels"), ("PUBLISH", "secret", "m")])[-1])
        assert [as_map(entry)["object"] for entry in connection.call("ACL", "LOG")] == ["secret"]
    node.call("ACL", "DELUSER", "revoked")


def test_no_message_follows_a_write_without_a_quorum(make_cluster):
    cluster = make_cluster(["shards=1"]).start(3)
    node = cluster.leader()
    with node.connect() as connection:
        connection.call("SET", "n", 1)
        for other in cluster.others(node):
            other.kill()
        assert "NOQUORUM" in str(connection.pipeline([("INCR", "n"), ("PING",), ("PUBLISH", "c", "m")])[-1])


@pytest.mark.parametrize("kind", REQUESTS)
def test_eviction_sees_the_accesses_of_a_read_only_request(shared, node, kind):
    leader = shared.leader()
    node.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lfu", "lfu-log-factor", 0)
    try:
        with node.connect() as connection:
            connection.call("SET", "hot", "v")
            for _ in range(40):
                ask(connection, REQUESTS[kind](("GET", "hot")))
        assert leader.call("OBJECT", "FREQ", "hot") >= 40
    finally:
        node.call("CONFIG", "SET", "maxmemory-policy", "noeviction")


def test_many_clients_get_their_own_replies_in_order(node):
    with ExitStack() as stack:
        clients = list(enumerate(stack.enter_context(node.connect()) for _ in range(80)))
        for count in range(1, 6):
            for commands in (("PING", "INCR", "GET"), ("GET", "GET")):
                for key, client in clients:
                    client.sock.sendall(b"".join(encode(name, count if name == "PING" else key) for name in commands))
                assert {int(client.receive()) for _, client in clients for _ in commands} == {count}


def test_a_script_in_use_stays_cached(node):
    with node.connect() as connection:
        script = "return redis.sha1hex(ARGV[1])"
        sha = connection.call("EVAL_RO", script, 0, script)
        for group in range(6):
            connection.pipeline([("EVAL", f"return {node.port}{group}{n}", 0) for n in range(100)])
            assert connection.call("EVALSHA_RO", sha, 0, script) == sha
