"""With separate logs too, requests take no log entry that they do not need, and keep their order and isolation (R4, R18, R40, R41)."""

import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.cluster import NO_FAILOVER, Cluster, eventually
from support.resp_client import encode

LOGS = 3
MGET = "return redis.call('mget', unpack(KEYS))"
UNDECLARED = "return redis.call('mget', unpack(ARGV))"
REQUESTS = {
    "MULTI": lambda keys: [("MULTI",), *(("GET", key) for key in keys), ("EXEC",)],
    "WATCH": lambda keys: [("WATCH", f"{{{keys[0]}}}watched"), *REQUESTS["MULTI"](keys)],
    "EVAL_RO": lambda keys: [("EVAL_RO", MGET, len(keys), *keys)],
    "undeclared keys": lambda keys: [("EVAL_RO", UNDECLARED, len(keys[:2]), *keys[:2], *keys)],
}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("entries"), [*NO_FAILOVER, f"shards={LOGS}", "shard-logs=separate", "write-timeout=60000"]) as cluster:
        cluster.start(3)
        eventually(lambda: all(len(node.call("QUORATE", "SHARDS")) == LOGS and node.status()["slots-to-move"] == 0 for node in cluster.nodes), "three logs")
        yield cluster.nodes
        cluster.assert_digests_equal()
        assert not cluster.complaints()


@pytest.fixture
def keys(nodes):
    """A key of each log, with the value 0. Log 0, which has all scripts, comes last."""
    found = [next(f"k{n}" for n in itertools.count() if nodes[0].call("QUORATE", "SLOTS", "OF", f"k{n}") == log) for log in reversed(range(LOGS))]
    nodes[0].call("MSET", *(word for key in found for word in (key, 0)))
    return found


def entries(node):
    return sum(node.digest(log)[0] for log in range(LOGS))


def prepare(connection, keys, request):
    """Sends the request once to cache its scripts, and waits until the node has released the locks on `keys`. Returns the replies.

    A read that finds a key locked takes locks itself, and the next read can find those. The number of such reads depends on the disk's speed.
    """
    replies = connection.pipeline(request)
    connection.call("WATCH", *keys)
    connection.call("UNWATCH")
    return replies


@pytest.mark.extended_except("*-3")
@pytest.mark.parametrize("count", [1, LOGS])
@pytest.mark.parametrize("kind", REQUESTS)
def test_a_request_that_cannot_write_takes_no_entry(nodes, keys, kind, count):
    for node in nodes:
        with node.connect() as connection:
            assert prepare(connection, keys, REQUESTS[kind](keys[:count]))[-1] == [b"0"] * count
            before = entries(node)
            assert [connection.pipeline(REQUESTS[kind](keys[:count]))[-1] for _ in range(100)] == [[b"0"] * count] * 100
            assert entries(node) - before <= 30


def test_a_pipeline_of_such_scripts_takes_no_entry(nodes, keys):
    request = [command for key in keys for command in (("EVAL_RO", MGET, 1, key), ("MGET", key))]
    with nodes[1].connect() as connection:
        assert prepare(connection, keys, request) == [[b"0"]] * 2 * LOGS
        before = entries(nodes[1])
        for _ in range(100):
            assert connection.pipeline(request) == [[b"0"]] * 2 * LOGS
        assert entries(nodes[1]) - before <= 30


@pytest.mark.parametrize("order", ["all", "slot"])
def test_a_script_that_turns_out_to_need_another_log_keeps_its_place(nodes, keys, order):
    with nodes[1].connect() as connection:
        [before] = connection.call("CONFIG", "GET", "pipeline-order")[1:]
        connection.call("CONFIG", "SET", "pipeline-order", order)
        try:
            connection.pipeline([("SET", key, key) for key in keys])
            pairs = list(itertools.product(keys, keys)) * 2
            for _ in range(3):
                replies = connection.pipeline([("EVAL_RO", UNDECLARED, 1, declared, read) for declared, read in pairs])
                assert replies == [[read.encode()] for _, read in pairs]
        finally:
            connection.call("CONFIG", "SET", "pipeline-order", before)


@pytest.mark.extended
@pytest.mark.parametrize("kind", REQUESTS)
def test_it_sees_all_of_each_acknowledged_transaction(nodes, keys, kind):
    acknowledged = [0]

    def write():
        with nodes[0].connect() as writer:
            for n in range(1, 100):
                writer.call("MSET", *(word for key in keys for word in (key, n)))
                acknowledged[0] = n

    with ThreadPoolExecutor() as threads, nodes[1].connect() as reader:
        writing = threads.submit(write)
        for some in itertools.cycle([keys, keys[:1]]):
            is_last, least = writing.done(), acknowledged[0]
            [value] = set(reader.pipeline(REQUESTS[kind](some))[-1])
            assert int(value) >= least
            if is_last:
                break
        writing.result()


@pytest.mark.parametrize("watched", range(2))
def test_a_changed_key_aborts_it(nodes, keys, watched):
    with nodes[1].connect() as connection:
        connection.call("WATCH", keys[watched])
        nodes[0].call("INCR", keys[watched])
        assert connection.pipeline(REQUESTS["MULTI"](keys[:1]))[-1] is None


@pytest.mark.parametrize("count", [1, LOGS])
def test_messages_share_the_entries_of_the_writes_that_they_follow(nodes, keys, count):
    with nodes[0].connect() as publisher, nodes[1].connect() as subscriber, nodes[1].connect() as reader:
        subscriber.call("SUBSCRIBE", "c")
        before = entries(nodes[0])
        publisher.sock.sendall(b"".join(encode("SET", keys[n % count], n) + encode("PUBLISH", "c", n) for n in range(600)))
        assert [publisher.receive() for _ in range(1200)][::2] == ["OK"] * 600
        assert entries(nodes[0]) - before <= 100
        assert [int(subscriber.receive()[2]) for _ in range(600)] == list(range(600))
        reader.call("READONLY")
        for n in range(30):
            publisher.sock.sendall(b"".join(encode("SET", key, n) for key in keys[:count]) + encode("PUBLISH", "c", n))
            subscriber.receive()
            assert [int(reader.call("GET", key)) for key in keys[:count]] == [n] * count


def test_on_another_node_a_message_follows_the_invalidations_of_a_two_phase_commit(nodes, keys):
    with nodes[0].connect() as publisher, nodes[1].connect() as subscriber, nodes[1].connect() as cache:
        cache.call("CLIENT", "TRACKING", "ON", "REDIRECT", subscriber.call("CLIENT", "ID"))
        subscriber.pipeline([("SUBSCRIBE", "__redis__:invalidate"), ("SUBSCRIBE", "reload")])
        for _ in range(10):
            cache.call("MGET", *keys)
            publisher.pipeline([*(("INCR", key) for key in keys), ("PUBLISH", "reload", "now"), ("MGET", *keys)])
            assert [subscriber.receive()[1] for _ in range(LOGS + 1)] == [b"__redis__:invalidate"] * LOGS + [b"reload"]


def test_a_message_follows_that_of_a_script_which_its_log_does_not_have_yet(nodes, keys):
    with nodes[0].connect() as publisher, nodes[0].connect() as subscriber:
        subscriber.call("SUBSCRIBE", "new")
        for n in range(10):
            publisher.pipeline([("EVAL", f"redis.call('publish', 'new', {n})", 1, keys[0]), ("PUBLISH", "new", "plain")])
            assert [subscriber.receive()[2] for _ in range(2)] == [b"%d" % n, b"plain"]


@pytest.mark.extended_except("MULTI")
@pytest.mark.parametrize("request_of", [
    lambda key: [("EVAL", "redis.call('set', KEYS[1], 1) return {redis.call('publish', ARGV[1], 'm')}", 1, key, "channel")],
    lambda key: [("MULTI",), ("SET", key, 1), ("PUBLISH", "channel", "m"), ("EXEC",)],
], ids=["script", "MULTI"])
def test_publish_counts_its_subscribers_after_waiting_for_a_lock(nodes, keys, request_of):
    def lock_the_keys():
        with nodes[1].connect(timeout=120) as c:
            for _ in range(100):
                assert c.call("MSET", *(word for key in keys for word in (key, 0))) == "OK"

    with nodes[0].connect(timeout=120) as subscriber, nodes[0].connect(timeout=120) as c, ThreadPoolExecutor(1) as pool:
        subscriber.call("SUBSCRIBE", "channel")
        locking, counts = pool.submit(lock_the_keys), set()
        while not counts or not locking.done():
            counts.add(c.pipeline(request_of(keys[0]))[-1][-1])
            assert subscriber.receive() == [b"message", b"channel", b"m"]
        locking.result()
        subscriber.call("UNSUBSCRIBE")
    assert counts == {1}
