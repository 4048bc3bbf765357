"""The indexer: backfill, rebuilds, faults and `maxmemory`."""

import random
import select
import socket
import time

import pytest

from support.cluster import eventually
from support.injection import require_injectable_bugs
from support.resp_client import ErrorReply
from searching import refused


def create(node, name="index", prefix="d:"):
    node.call("FT.CREATE", name, "PREFIX", 1, prefix, "SCHEMA", "tag", "TAG", "n", "NUMERIC")


def fill(node, numbers, db=0, padding=""):
    with node.connect(60) as connection:
        connection.call("SELECT", db)
        for first in range(0, len(numbers), 1000):
            writes = [("HSET", f"d:{n}", "tag", f"t{n}", "n", n, "padding", padding) for n in numbers[first : first + 1000]]
            assert all(isinstance(reply, int) for reply in connection.pipeline(writes))


def found(node, query="*", index="index"):
    """The numbers of the keys in the first reply that is not an error."""
    search = ("FT.SEARCH", index, query, "NOCONTENT", "LIMIT", 0, 100_000, "TIMEOUT", 0)
    return sorted(int(key[2:]) for key in eventually(lambda: node.call(*search), "a search succeeds")[1:])


def stored(node):
    return sorted(int(key[2:]) for key in node.call("KEYS", "d:*"))


def counter(node, name):
    return int(node.info("search")[f"search_{name}"])


def memory(node, owner):
    return int(node.info("memory")[f"mem_search_{owner}"])


def used(node):
    info = node.info("memory")
    return int(info["used_memory"]) - int(info["mem_not_counted_for_evict"])


@pytest.fixture
def node(make_cluster):
    return make_cluster(["enable-debug-command=yes"]).start(1).nodes[0]


def test_indexes_that_join_a_running_backfill_are_complete(node):
    fill(node, range(20_000))
    for digit in range(1, 10):
        create(node, digit, f"d:{digit}")
        node.call("DEL", *(f"d:{n}" for n in random.Random(digit).sample(range(20_000), 50)))
        fill(node, range(20_000 + digit, 100_000, 997))
    expected = {digit: [n for n in stored(node) if str(n)[0] == str(digit)] for digit in range(1, 10)}
    assert {digit: found(node, index=digit) for digit in expected} == expected
    assert counter(node, "rebuilds") == 0
    node.kill()
    node.restart()
    eventually(lambda: counter(node, "documents") == sum(map(len, expected.values())), "the indexes are rebuilt without a search")
    assert {digit: found(node, index=digit) for digit in expected} == expected


def test_an_index_follows_swaps_flushes_and_unreclaimed_keys(node):
    create(node)
    fill(node, [1, 2])
    fill(node, [3], db=1)
    assert found(node) == [1, 2]
    node.call("SWAPDB", 0, 1)
    assert found(node) == [3]
    with node.connect() as connection:
        connection.pipeline([("MULTI",), ("FLUSHALL",), ("HSET", "d:4", "n", 4)])
        create(connection)
        connection.call("EXEC")
    assert found(node) == [4]
    node.call("DEBUG", "RELOAD")
    node.call("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    fill(node, [5, 6])
    assert found(node) == [4, 5, 6]
    node.call("PEXPIRE", "d:4", 50)
    node.call("HPEXPIRE", "d:5", 50, "FIELDS", 1, "n")
    time.sleep(0.1)
    assert (found(node), found(node, "@n:[0 9]")) == ([5, 6], [6])


def test_an_index_follows_keys_into_new_logs(make_cluster):
    node = make_cluster(["shards=1", "shard-logs=separate"]).start(1).nodes[0]
    create(node)
    fill(node, range(2000))
    node.call("CONFIG", "SET", "shards", 3)

    def has_moved():
        state = node.info("everything")
        assert found(node) == list(range(2000))
        return (state["quorate_shards"], state["quorate_slots_to_move"]) == ("3", "0")

    eventually(has_moved, "the slots have moved")
    node.call("DEL", *(f"d:{n}" for n in range(100)))
    assert (found(node), counter(node, "rebuilds")) == (list(range(100, 2000)), 0)


@pytest.mark.parametrize("padding", [10, 2000], ids=["copied", "shared"])
def test_eviction_stops_at_the_limit(make_cluster, padding):
    # Several logs divide the excess by key counts that may be a moment old.
    node = make_cluster(["shards=1", "maxmemory-policy=allkeys-random", "maxmemory-eviction-tenacity=100"]).start(1).nodes[0]

    empty, count = used(node), 10_000
    for name in ["index", *range(5)]:
        create(node, name)
    fill(node, range(count), padding="x" * padding)
    eventually(lambda: counter(node, "documents") == 6 * count, "all keys are indexed")
    limit = empty + (used(node) - empty) * 3 // 4
    node.call("CONFIG", "SET", "maxmemory", limit)
    eventually(lambda: used(node) < 1.02 * limit, "memory is within the limit")
    node.call("CONFIG", "SET", "maxmemory", 0)
    eventually(lambda: found(node) == stored(node), "evicted keys have left the index")
    left = node.call("DBSIZE")
    assert 0.45 * count < left < 0.9 * count

    # During a rebuild, the old and the new indexes exist together.
    node.call("CONFIG", "SET", "maxmemory", limit * 5 // 4)
    with node.connect() as connection:
        connection.pipeline([("MULTI",), ("SWAPDB", 0, 1), ("SWAPDB", 0, 1), ("EXEC",)])
    eventually(lambda: node.call("SET", "k", "v") and counter(node, "documents") == 6 * left, "no further key is evicted")


@pytest.fixture
def full(make_cluster):
    """A cache with 1,000 documents of 10 KB, and 2 MB of room."""
    node = make_cluster(["shards=1", "maxmemory-policy=allkeys-random", "search-timeout=0"]).start(1).nodes[0]
    node.call("FT.CREATE", "index", "PREFIX", 1, "d:", "SCHEMA", "n", "NUMERIC", "words", "TAG", "padding", "TEXT", "SORTABLE", "NOINDEX")
    node.call("HSET", "d:0", "words", ",".join(f"{'a' * 90}{n}" for n in range(5000)))
    overwrite(node, "X")
    assert len(found(node)) == 1000
    node.call("CONFIG", "SET", "maxmemory", used(node) + 2_000_000)
    return node


def overwrite(node, letter):
    for first in range(0, 1000, 20):
        fill(node, range(first, first + 20), padding=letter * 10_000)


def evicted(node):
    """The count after the leader has checked its memory."""
    node.call("SET", "k", 1)
    node.call("SET", "k", 2)
    return int(node.info("stats")["evicted_keys"])


def test_results_evict_nothing(full):
    def run(*query):
        with full.connect(60) as connection:
            connection.send(*query)
            while not select.select([connection.sock], [], [], 0)[0]:
                assert evicted(full) == 0, query
            assert evicted(full) == 0, query
            assert connection.receive()[0] == 1000

    everything = ("index", "*", "LIMIT", 0, 1000)
    run("FT.SEARCH", *everything)
    run("FT.SEARCH", "index", "*", "SORTBY", "padding", "LIMIT", 999, 1)
    run("FT.AGGREGATE", "index", "*", "GROUPBY", 2, "@n", "@padding", "LIMIT", 0, 1)
    _, cursor = full.call("FT.AGGREGATE", "index", "*", "LOAD", "*", "WITHCURSOR", "COUNT", 1, timeout=60)
    assert (memory(full, "queries") > 10_000_000, evicted(full)) == (True, 0)
    full.call("FT.CURSOR", "DEL", "index", cursor)
    eventually(lambda: memory(full, "queries") < 100_000, "the memory is released")

    # The node keeps the interpreter of a script for the next one, up to WORKSPACE_BYTES_MAX in compound.rs.
    run("EVAL_RO", "return redis.call('FT.SEARCH', unpack(ARGV))", 0, *everything)
    eventually(lambda: memory(full, "queries") < 4 << 20, "the result of the script is released")


@pytest.mark.extended
@pytest.mark.parametrize("owner", ["backlog", "queries"])
def test_old_values_that_a_query_keeps_evict_nothing(full, owner):
    patterns = "|".join(f"w'*{'a?' * 20}b{n}*'" for n in range(1000))
    stage = ("FILTER", "+".join(["strlen(upper(lower(@padding)))"] * 50))
    endless = {
        "backlog": ("FT.SEARCH", "index", f"@words:{{{patterns}}}", "DIALECT", 2),
        "queries": ("FT.AGGREGATE", "index", "*", *stage * 150, "SORTBY", 1, "@n", "MAX", 1000),
    }
    with full.connect(60) as connection:
        connection.send(*endless[owner])
        eventually(lambda: counter(full, "running_queries") == 1, "the query runs")
        overwrite(full, "Y")
        eventually(lambda: memory(full, owner) > 9_000_000, "the old values are counted")
        assert evicted(full) == 0
        # New data still evicts. The count of the old values may be a third too high.
        for n in range(700):
            full.call("SET", n, "x" * 10_000)
        assert 0 < evicted(full) < 700
    eventually(lambda: memory(full, "queries") + memory(full, "backlog") == 0, "the memory is released")


def test_sort_keys_are_bounded(make_cluster):
    node = make_cluster(["queue-memory-limit=16mb", "search-timeout=0"]).start(1).nodes[0]
    node.call("FT.CREATE", "index", "SCHEMA", "padding", "TEXT", "SORTABLE", "NOINDEX")
    overwrite(node, "XYZ")
    assert len(found(node)) == 1000
    search = ("FT.SEARCH", "index", "*", "NOCONTENT", "SORTBY", "padding", "LIMIT")
    with node.connect(60) as connection:
        refused(connection, "^OVERLOADED", *search, 999, 1)
        assert connection.call(*search, 0, 1) == [1000, b"d:0"]


def test_backfill_pauses_above_maxmemory(make_cluster):
    node = make_cluster().start(1).nodes[0]
    for n in range(200):
        node.call("HSET", f"d:{n}", "tag", ",".join(f"{n}-{tag}".ljust(1000, "x") for tag in range(20)))
    limit = used(node) + 2_000_000
    node.call("CONFIG", "SET", "maxmemory", limit)
    node.call("FT.CREATE", "index", "SCHEMA", *(word for n in range(10) for word in ("tag", "AS", f"t{n}", "TAG")))
    eventually(lambda: "building a search index is paused" in node.log(), "the backfill pauses")
    with node.connect(60) as connection:
        eventually(lambda: str(connection.pipeline([("FT.SEARCH", "index", "*")])[0]).startswith("OOM building"), "searches fail")
    assert used(node) < limit + (26 << 20)
    assert "search index is paused" in str(node.status()["warnings"])
    node.call("CONFIG", "SET", "maxmemory", "1gb")
    eventually(lambda: counter(node, "documents") == 200, "the backfill resumes without a search")
    assert "search index is paused" not in str(node.status()["warnings"])
    node.call("CONFIG", "SET", "maxmemory", used(node))
    node.kill()
    node.restart()
    assert found(node) == list(range(200))


@pytest.mark.extended
def test_a_bulk_load_is_refused_before_its_index_exceeds_the_margin(make_cluster):
    node = make_cluster(["shards=1", "maxmemory=20mb", "write-timeout=120000"]).start(1).nodes[0]
    node.call("FT.CREATE", "index", "PREFIX", 1, "d:", "SCHEMA", "text", "TEXT", "NOSTEM")
    writes = [("HSET", f"d:{n}", "text", " ".join(f"{2000 * n + word:x}" for word in range(2000))) for n in range(1000)]
    with node.connect(120) as connection:
        # The index measures its growth on these.
        connection.pipeline(writes[:20])
        assert len(found(node)) == 20
        replies = [reply for first in range(20, 1000, 10) for reply in connection.pipeline(writes[first : first + 10])]
    assert str(replies[-1]).startswith("OOM") and found(node) == stored(node)
    assert used(node) < 40 << 20
    node.kill()
    node.restart()
    assert found(node) == stored(node)


def node_after_fast_writes(make_cluster, case, shards, bug=""):
    policy = "noeviction" if case == "overwrite" else case
    # Without fsync, a slow disk cannot give the index time to catch up.
    settings = ["appendfsync=everysec", "maxmemory=20mb", "write-timeout=240000", f"maxmemory-policy={policy}"]
    cluster = make_cluster([f"shards={shards}", "shard-logs=separate", *settings])
    cluster.environment = {"QUORATE_INJECT_BUG": bug} if bug else {}
    node = cluster.start(1).nodes[0]
    if bug and "BREAKS ITS PROMISES" not in node.log():
        pytest.skip("this build has no injected bugs")
    # Stemming keeps the index slower than the client.
    node.call("FT.CREATE", "index", "PREFIX", 1, "d:", "SCHEMA", "text", "TEXT")
    node.call("SET", "volatile", 1, "EX", 3600)
    # The index needs ten times the size of such a document, so about 100 fit.
    writes = [("HSET", f"d:{n}", "raw", "", "text", " ".join(f"{(1 << 20) + 2000 * n + word:x}" for word in range(2000))) for n in range(500)]
    with node.connect(240) as connection:
        connection.pipeline(writes[:20])
        if case == "overwrite":
            connection.pipeline([("HSET", f"d:{n}", "raw", "x" * 14_000) for n in range(20, 400)])
        assert len(found(node)) >= 20
        for first in range(20, 500, 30):
            connection.pipeline(writes[first : first + 30])
    eventually(lambda: found(node) == stored(node), "the index has caught up")
    return node


@pytest.mark.extended_except("volatile-lru-1", "overwrite-4")
@pytest.mark.parametrize(("case", "shards"), [("volatile-lru", 1), *((case, shards) for case in ("allkeys-lru", "overwrite") for shards in (1, 4))])
def test_writes_wait_for_an_index_that_would_exceed_maxmemory(make_cluster, case, shards):
    node = node_after_fast_writes(make_cluster, case, shards)
    assert 10 << 20 < used(node) < 36 << 20
    # Pipelines over separate logs can be slower than the index.
    if shards == 1:
        assert counter(node, "write_stalls") > 0


@pytest.mark.extended
def test_writes_that_outrun_an_index_exceed_maxmemory(make_cluster):
    # The bug shows only in a run in which the client is faster than the index.
    assert any(used(node_after_fast_writes(make_cluster, "overwrite", 1, "WritesOutrunIndex")) >= 36 << 20 for _ in range(8))


def test_a_write_stall_drops_no_command_of_a_client_that_has_closed_its_side(make_cluster):
    node = make_cluster(["shards=1", "maxmemory=20mb", "write-timeout=240000", "maxmemory-policy=allkeys-lru"]).start(1).nodes[0]
    node.call("FT.CREATE", "index", "PREFIX", 1, "d:", "SCHEMA", "text", "TEXT", "NOSTEM")
    assert found(node) == []
    with node.connect(240) as connection:
        for n in range(300):
            connection.send("HSET", f"d:{n}", "text", " ".join(f"{2000 * n + word:x}" for word in range(2000)))
        connection.sock.shutdown(socket.SHUT_WR)
        assert [connection.receive() for _ in range(300)] == [1] * 300


def test_a_burst_of_documents_with_unindexed_fields_evicts_nothing(make_cluster):
    node = make_cluster(["shards=1", "maxmemory-policy=allkeys-random", "write-timeout=120000"]).start(1).nodes[0]
    create(node)
    fill(node, range(5000))
    assert len(found(node)) == 5000
    # By the ratio of the small documents, the index would grow by several times these 30 MB.
    node.call("CONFIG", "SET", "maxmemory", used(node) + 75_000_000)
    node.call("EVAL", "for n = 1, 600 do redis.call('HSET', 'd:' .. 10000 + n, 'padding', string.rep('x', 50000)) end", 0, timeout=120)
    assert (evicted(node), len(found(node)), evicted(node)) == (0, 5600, 0)


def test_a_script_that_searches_ends_before_writes_would_fail(make_cluster):
    node = make_cluster(["shards=1", "write-timeout=4000"]).start(1).nodes[0]
    create(node)
    node.call("CONFIG", "SET", "script-steps-max", 100_000_000_000)
    with node.connect(120) as connection:
        refused(connection, "step", "EVAL_RO", "redis.call('FT.SEARCH', 'index', '*') while true do end", 0)


def test_a_panic_fails_only_the_searches_of_its_index(make_cluster):
    require_injectable_bugs()
    cluster = make_cluster()
    cluster.environment = {"QUORATE_INJECT_BUG": "IndexPanics"}
    node = cluster.start(1).nodes[0]
    create(node)
    create(node, "other", "d:1")
    node.call("HSET", "d:panic", "n", 0)
    eventually(lambda: counter(node, "faults") >= 2, "the rebuild fails too")
    with pytest.raises(ErrorReply, match=r"^LOADING"):
        node.call("FT.SEARCH", "index", "*", timeout=60)
    fill(node, [1, 2])
    assert found(node, index="other") == [1]
    node.call("DEL", "d:panic")
    assert found(node) == [1, 2]
    assert "a search index has failed" in node.log()
    # The fixture would report the panic.
    node.log_path.write_text("")
