"""Indexes during the procedures of an operator: joining a region, swapping databases, undoing a deletion, and a restart."""

import pytest
from searching import CREATE, counter, endless_query, found, key, reset, shared_cluster, wait_running
from support.cluster import eventually
from support.endpoints import http
from support.transfer import addr, quorate

pytestmark = pytest.mark.slow_elections


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    for cluster in shared_cluster(tmp_path_factory.mktemp("search"), 1, "write-timeout=120000"):
        yield cluster.nodes[0]


def test_a_joining_region_rebuilds_an_equal_index_and_names_the_others(region):
    east, west = region("east"), region("west")
    reset(east, range(5), *(f"field{n}" for n in range(1200)))
    reset(west)
    west.call("FT.CREATE", "own", "SCHEMA", "n", "TAG")
    west.call("FT.ALIASADD", "live", "i")
    west.call("CONFIG", "SET", "search-timeout", 0)
    assert found(west) == []
    reply = eventually(lambda: west.call("QUORATE", "REGION", "JOIN", addr(east), timeout=60), "the region joins")
    assert reply == "OK, but the search indexes and aliases of the group have replaced these: own, live"
    eventually(lambda: len(found(west, "@n:[0 9]")) == 5, "the large hashes are found")


@pytest.mark.parametrize(
    ("meanwhile", "reply"),
    [
        ([("SELECT", 1), ("HSET", key(1), "n", 1), ("SWAPDB", 0, 1)], "ERR SWAPDB"),
        ([("FLUSHALL",), CREATE, ("HSET", key(1), "n", 1)], "ERR the index has changed"),
        ([("HSET", key(1), "n", 5), ("HSET", "d:new", "n", 1)], "OK"),
    ],
)
def test_a_drop_spares_documents_that_arrive_later(node, meanwhile, reply):
    reset(node, range(10))
    with node.connect() as slow, node.connect(timeout=120) as dropping, node.connect(timeout=120) as other:
        slow_id = slow.call("CLIENT", "ID")
        slow.send(*endless_query(node))
        wait_running(node, 1)
        # The list of documents waits for this change, which waits for the query.
        node.call("HSET", key(0), "n", 5)
        dropping.send("FT.DROPINDEX", "i", "DD")
        wait_running(node, 2)
        other.pipeline(meanwhile)
        node.call("CLIENT", "KILL", "ID", slow_id)
        assert str(dropping.receive()).startswith(reply)
    assert node.call("KEYS", "*") == [b"d:new" if reply == "OK" else key(1)]


def test_a_drop_that_fails_halfway_does_not_say_that_it_had_no_effect(make_cluster):
    node = make_cluster(["shards=1", "write-timeout=120000"]).start(1).nodes[0]
    reset(node, range(5000))
    with node.connect(timeout=120) as dropping, node.connect(timeout=120) as other:
        pause = ("CLIENT", "PAUSE", 120_000, "WRITE")
        other.call(*pause)
        dropping.send("FT.DROPINDEX", "i", "DD")
        # Each round lets the drop run for the time of one log entry.
        while other.call("DBSIZE") == 5000:
            other.pipeline([("CLIENT", "UNPAUSE"), ("DEL", "nothing"), pause])
        other.call("CONFIG", "SET", "disk-free-min", 1 << 60)
        eventually(lambda: "has less than" in str(node.status()["warnings"]), "the node refuses writes")
        other.call("CLIENT", "UNPAUSE")
        reply = dropping.receive()
    assert reply.code == "UNKNOWN" and "has deleted" in str(reply) and "not applied" not in str(reply)
    assert 0 < node.call("DBSIZE") < 5000


@pytest.mark.parametrize("shards", [1, 3])
def test_each_drop_is_one_mass_deletion(make_cluster, shards):
    node = make_cluster([f"shards={shards}", "shard-logs=separate", "write-timeout=120000"]).start(1).nodes[0]
    counts = [600, 30]
    for count in counts:
        reset(node, range(count))
        node.call("FT.DROPINDEX", "i", "DD", timeout=120)
    # The transactions of a client are not added up.
    reset(node, range(20))
    with node.connect(timeout=120) as c:
        c.pipeline([line for n in range(20) for line in [("WATCH", key(n)), ("MULTI",), ("UNLINK", key(n)), ("EXEC",)]])
    node.terminate()
    *lines, _ = quorate("restore", node.folder, "--deletions").splitlines()
    target = make_cluster().start(1).nodes[0]
    for count, line in zip(counts, lines, strict=True):
        assert line.endswith(f"keys {count} -> 0  user default: FT.DROPINDEX i DD")
        text = quorate("restore", node.folder, "--before", line.split()[0], "--into", addr(target), "--match", "*")
        assert f"{count} keys match" in text


def test_readiness_waits_for_the_first_build_only_on_request_and_not_forever(make_cluster):
    cluster = make_cluster(["search-timeout=0"])
    cluster.environment = {"QUORATE_INJECT_BUG": "IndexPanics"}
    node = cluster.start(1).nodes[0]
    if "BREAKS ITS PROMISES" not in node.log():
        pytest.skip("this build has no injected bugs")

    def wait_ready(query):
        eventually(lambda: http(node, f"/health/ready{query}")[0] == 200, f"the node is ready{query}")

    reset(node, range(3))
    node.call("HSET", "d:panic", "n", 0)
    eventually(lambda: counter(node, "faults"), "the index fails")
    wait_ready("?wait-for-indexes=9999")
    node.kill()
    node.restart()
    node.wait_answers()
    wait_ready("")
    wait_ready("?wait-for-indexes=1")
    for path in ("ready", "serving"):
        assert http(node, f"/health/{path}?wait-for-indexes=9999") == (503, "not ready: search indexes are being built\n")
        assert http(node, f"/health/{path}?wait-for-indexes=yes")[0] == 400
    node.call("DEL", "d:panic")
    wait_ready("?wait-for-indexes=9999")
    assert len(found(node)) == 3
    # The fixture would report the panic.
    node.log_path.write_text("")
