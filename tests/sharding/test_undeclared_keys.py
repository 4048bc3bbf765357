"""With separate logs, a request finds its undeclared keys in a few runs, and its copies are limited."""

import itertools
from collections.abc import Callable

import pytest
from support.cluster import Cluster, Node, eventually
from support.resp_client import encode
from support.shards import rows

pytestmark = [pytest.mark.extended, pytest.mark.slow_elections]

KEYS = 20_000
INCREMENT = "for i = 1, ARGV[1] do redis.call('SET', 'n:'..i, redis.call('GET', 'n:'..i) + 1) end return 1"
RENAME = "for _, key in ipairs(redis.call('KEYS', 'n:1??')) do redis.call('RENAME', key, 'm'..key) end"
REFUSED = "OOM the transaction was not applied: it must copy more keys"


@pytest.fixture
def node(make_cluster: Callable[[list[str]], Cluster]) -> Node:
    """A node whose limit has room for about 3,000 of its keys."""
    node = make_cluster(["shards=4", "shard-logs=separate", "write-timeout=60000"]).start(1).nodes[0]
    eventually(lambda: node.status()["slots-to-move"] == 0, "all shards have their slots")
    node.call("MSET", *(word for n in range(1, KEYS + 1) for word in (f"n:{n}", 7)), timeout=120)
    node.call("CONFIG", "SET", "request-memory-max", "1mb")
    return node


def test_a_script_that_fails_on_a_missing_key_needs_no_copy_of_all_keys(node: Node) -> None:
    with node.connect(timeout=120) as c:
        assert c.call("EVAL", INCREMENT, 0, 1000) == 1
        assert c.call("EVAL", RENAME, 0) is None
        assert c.call("MGET", "n:1", "n:100", "mn:199", "n:1000", "n:1001") == [b"8", None, b"8", b"8", b"7"]

        flush = [("MULTI",), ("SELECT", 1), ("FLUSHDB",), ("DBSIZE",), ("EXEC",)]
        assert c.pipeline(flush)[-1][-1] == 0


def test_a_script_that_publishes_finds_its_random_keys(node: Node) -> None:
    script = f"""for i = 1, 200 do
        local key = 'n:'..math.random({KEYS})
        redis.call('SET', key, redis.call('GET', key) + 1)
    end
    return redis.call('PUBLISH', ARGV[1], 'done')"""
    with node.connect(timeout=120) as subscriber:
        subscriber.call("SUBSCRIBE", "news")
        assert node.call("EVAL", script, 0, "news", timeout=120) == 1


def test_a_listing_before_a_swap_or_a_flush_needs_no_copy_of_all_keys(node: Node) -> None:
    with node.connect(timeout=120) as c:
        assert c.pipeline([("MULTI",), ("DBSIZE",), ("SWAPDB", 0, 1), ("EXEC",)])[-1] == [KEYS, "OK"]
        c.call("SELECT", 1)
        replies = c.pipeline([("MULTI",), ("KEYS", f"n:{KEYS}*"), ("FLUSHDB",), ("EXEC",)])
        assert replies[-1] == [[f"n:{KEYS}".encode()], "OK"]


# Above 1,000 keys, only one more round locks keys by name.
@pytest.mark.parametrize(("count", "limit"), [(900, "256kb"), (4000, "1mb")])
def test_the_keys_of_a_wrong_guess_are_not_charged(node: Node, count: int, limit: str) -> None:
    shard = node.call("QUORATE", "SLOTS", "OF", "ids")
    names = (f"cache:{n}" for n in itertools.count())
    cache = next(name for name in names if node.call("QUORATE", "SLOTS", "OF", name) != shard)
    sort = "return redis.call('SORT', KEYS[1], 'BY', 'n:*', 'LIMIT', 0, 1)"
    unless_cached = f"if redis.call('EXISTS', ARGV[1]) == 0 then {sort} end return 1"
    # The loop gives the transaction a discovery run before it asks for a listing.
    read = "for i = 1, 20 do local n = redis.call('GET', 'n:'..i) + 1 end"
    if_empty = f"{read} if redis.call('DBSIZE') == 0 then {sort} end return 1"

    with node.connect(timeout=120) as c:
        c.call("RPUSH", "ids", *range(1, count + 1))
        c.call("CONFIG", "SET", "request-memory-max", limit)
        assert str(c.pipeline([("EVAL", unless_cached, 1, "ids", cache)])[0]).startswith(REFUSED)

        c.call("SET", cache, 1)
        assert c.call("EVAL", unless_cached, 1, "ids", cache) == 1
        assert c.call("EVAL", if_empty, 1, "ids") == 1


def test_a_wrong_guess_needs_no_copy_of_all_keys(node: Node) -> None:
    script = "if redis.call('DBSIZE') == 0 then return redis.call('RANDOMKEY') end return 1"
    assert node.call("EVAL", script, 1, "absent", timeout=120) == 1


def test_many_patterns_need_no_listing_of_all_names(node: Node) -> None:
    script = "local n = 0 for i = 1, 12 do n = n + #redis.call('KEYS', 'n:'..i) end return n"
    assert node.call("EVAL", script, 0, timeout=120) == 12


def test_copies_beyond_the_limit_are_refused(node: Node) -> None:
    with node.connect(timeout=120) as c:
        info = ("EVAL", "return redis.call('INFO')", 0)
        for command in [("RANDOMKEY",), ("KEYS", "*"), ("EVAL", INCREMENT, 0, KEYS), info]:
            replies = c.pipeline([("MULTI",), ("INCR", "n:1"), command, ("EXEC",)])
            assert str(replies[-1]).startswith(REFUSED), command

        c.call("QSAGA", "jobs", "saga", "STEP", f'EVAL "{INCREMENT}" 0 {KEYS}', "CALL")
        eventually(lambda: REFUSED in str(c.call("QINFO", "jobs", "ID", "saga")), "it fails", timeout=120)
        assert c.call("GET", "n:1") == b"7"

        c.call("CONFIG", "SET", "request-memory-max", "100mb")
        replies = c.pipeline([("MULTI",), ("RANDOMKEY",), ("EVAL", INCREMENT, 0, KEYS), ("EXEC",)])
        assert replies[-1][-1] == 1


def test_a_script_with_many_undeclared_keys_locks_no_others(make_cluster: Callable[[list[str]], Cluster]) -> None:
    settings = ["shards=2", "shard-logs=separate", "write-timeout=10000", "script-steps-max=100000000000"]
    cluster = make_cluster(settings).start(3)
    node = cluster.leader()
    eventually(lambda: node.status()["slots-to-move"] == 0, "all shards have their slots")
    node.call("MSET", *(word for n in range(1, 2001) for word in (f"n:{n}", 7)), timeout=120)
    leaders = {row["leader"] for row in rows(node)}
    busy = next(other for other in cluster.others(node) if other.number not in leaders)

    # An endless transaction keeps a key of each log locked, so no other can lock a whole log.
    with busy.open_socket() as socket:
        socket.sendall(encode("EVAL", "redis.call('SET', KEYS[1], 1) while true do end", 2, "{a}", "{b}"))
        try:
            with node.connect(timeout=120) as c:
                eventually(lambda: "HELD" in str(c.pipeline([("DEL", "{a}")])), "it has its locks", timeout=60)
                # The first script ends at each missing key. The second one names all keys in its first run.
                assert c.call("EVAL", INCREMENT, 0, 2000) == 1
                assert c.call("EVAL", "for i = 1, 2000 do redis.call('INCR', 'n:'..i) end", 0) is None
                assert c.call("MGET", "n:1", "n:2000") == [b"9", b"9"]
        finally:
            busy.kill()
