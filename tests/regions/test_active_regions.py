"""Active-active regions on real nodes, together with the other features. The keyspace tests and the simulator cover merges and faults."""

import shutil
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import redis
from support.active_regions import LIBRARY, SECRET, group, merge, order, refused, states
from support.backups import metrics, run, ship, warnings
from support.cluster import eventually, free_ports
from support.resp_client import ErrorReply, as_map
from support.tls import settings

pytestmark = pytest.mark.slow_elections


def conflicts(node, *options):
    return [as_map(entry) for entry in node.call("QUORATE", "REGION", "CONFLICTS", *options)]


def has_blocked_pop(node):
    """INFO also counts the links of other regions, which wait for changesets."""
    return any(b"flags=b " in line and b"cmd=blpop" in line for line in node.call("CLIENT", "LIST").splitlines())


def test_the_shop_goes_through_a_partition(make_cluster):
    ports = [str(make_cluster([f"region={name}", "shard-logs=shared"]).start(1).nodes[0].port) for name in ("east", "west")]
    done = subprocess.run([sys.executable, Path(__file__).parents[2] / "examples/shop/shop.py", *ports], capture_output=True, text=True, timeout=120)
    merged = "[('chair', '1'), ('lamp', '2')] views 2 address Lima"
    assert done.stdout.splitlines() == [
        *("west buys a lamp: sold", "the link is cut", "west buys a lamp: try again later", "east buys a lamp: sold"),
        *("the link is back", "west buys a lamp: sold out", f"east {merged}", f"west {merged}"),
        "address:ann: Oslo from east was overwritten by west",
    ], done.stderr


def test_homed_keys_work_from_another_region(region):
    east, west = region("east", "shards=4"), region("west", "shards=2")
    east.call("QADD", "home:mail", "ann")
    group(east, west)
    order(west, "WRITERS", "west:", "west")
    with west.connect(timeout=60) as c:
        mixed = [("SET", "home:n", 5), ("INCR", "home:n"), ("INCR", "shared"), ("GET", "home:n"), ("SELECT", 3), ("GET", "home:n"), ("SELECT", 0)]
        assert c.pipeline(mixed) == ["OK", 6, 1, b"6", "OK", None, "OK"]
        assert c.pipeline([("MULTI",), ("INCR", "home:n"), ("INCR", "other"), ("EXEC",)])[-1] == [7, 1]
        for interference, reply in ((("PING",), [8]), (("SET", "home:n", 20), None)):
            c.call("WATCH", "home:n")
            east.call(*interference)
            assert c.pipeline([("MULTI",), ("INCR", "home:n"), ("EXEC",)])[-1] == reply
        # The client reads its forwarded writes from the copy of its own region.
        assert c.pipeline([("MSET", "home:m", 1, "copy", 5), ("FUNCTION", "LOAD", LIBRARY), ("FCALL", "take", 1, "copy")])[2] == 4
        assert c.call("FCALL", "take", 1, "home:n") == 19
        assert c.call("EVALSHA", c.call("SCRIPT", "LOAD", "return redis.call('INCR', KEYS[1])"), 1, "home:n") == 20
        session = c.call("ONCE")
        assert [c.call("ONCE", session, 1, "INCR", "home:n") for _ in range(2)] == [21, 21]
        token = c.call("LOCK", "home:lock", 600_000)
        assert east.call("LOCK", "home:lock", 1000) is None and c.call("RELEASE", "home:lock", token)
        ((token, _, job, *_),) = c.call("QPOP", "home:mail", 600_000)
        assert job == b"ann" and c.call("QACK", "home:mail", token)
        refused(c, "NOHOME", "LOCK", "lock", 1000)
        refused(c, "NOHOME", "XGROUP", "CREATE", "stream", "group", "$", "MKSTREAM")
        refused(c, "CROSSREGION", "MSET", "home:a", 1, "west:a", 1)
        refused(c, "CROSSREGION", "EVAL", "return redis.call('GET', 'home:n')", 0)
        refused(c, "CROSSREGION", "SWAPDB", 0, 1)
        # A blocked client is served by the home, and by the writes that arrive from it.
        for key in ("home:list", "list"):
            c.send("BLPOP", key, 0)
            east.call("RPUSH", key, "x")
            assert c.receive() == [key.encode(), b"x"]
        c.call("QADD", "home:calls", "INCR runs", "CALL")
        eventually(lambda: c.call("GET", "runs"), "the job has run")
        merge(east, west)
        assert c.call("GET", "runs") == east.call("GET", "runs") == b"1"
        refused(c, "CROSSREGION", "FLUSHALL")
        east.link.cut()
        refused(c, "CLUSTERDOWN REGION", "GET", "home:n")
        assert c.pipeline([("READONLY",), ("GET", "home:n"), ("READWRITE",)])[1] == b"21"
        east.link.heal()
        # The home moves with its locks and queues, and the primary role with it.
        token = east.call("LOCK", "home:lock", 600_000)
        east.call("QADD", "home:mail", "bob")
        order(east, "SWITCH", "west")
        east.link.cut()
        assert c.call("LOCK", "home:lock", 1000) is None and c.call("LOCK", "home:next", 1000) > token
        assert c.call("QPOP", "home:mail", 1000)[0][2] == b"bob"
    with redis.RedisCluster("127.0.0.1", east.port) as client:
        assert client.incr("home:n") == 22
    assert conflicts(east) == []


def test_forwarded_commands_behave_like_local_ones(region):
    east, west = region("east"), region("west")
    group(east, west)
    with west.connect(timeout=60) as c:
        # The home sees the earlier writes of this region.
        assert c.pipeline([("SET", "k", "new"), ("RENAME", "k", "home:k"), ("MGET", "k", "home:k")])[2] == [None, b"new"]
        c.call("WATCH", "k", "home:k")
        west.call("SET", "k", "other")
        assert c.pipeline([("MULTI",), ("SET", "home:k", 1), ("EXEC",)])[2] is None
        assert c.pipeline([("RPUSH", "ids", 1), ("SET", "home:1", "one"), ("SORT", "ids", "GET", "home:*")])[2] == [b"one"]
        assert c.pipeline([("RPUSH", "home:l", "a"), ("BLMOVE", "home:l", "l", "LEFT", "LEFT", 0), ("LLEN", "l")]) == [1, b"a", 1]
        c.call("QADD", "home:q", "job")
        refused(c, "NOHOME", "RENAME", "home:q", "q")
        refused(c, "set requirepass in region east", "CONFIG", "SET", "requirepass", "secret")
        # A write that has reached the home may have been applied.
        c.send("BLPOP", "home:unknown", 0)
        eventually(lambda: has_blocked_pop(east), "the home has the command")
        east.link.cut()
        assert c.receive().code == "UNKNOWN"
        eventually(lambda: not has_blocked_pop(east), "the home has dropped it")
        # A WATCH that has failed leaves nothing behind.
        refused(c, "CLUSTERDOWN REGION", "WATCH", "home:k")
        east.link.heal()
        assert c.pipeline([("MULTI",), ("INCR", "n"), ("EXEC",), ("WATCH", "home:k"), ("UNWATCH",)])[2:] == [[1], "OK", "OK"]
        client_id = c.call("CLIENT", "ID")
        c.send("BLPOP", "home:empty", 0)
        eventually(lambda: west.call("CLIENT", "UNBLOCK", client_id, "ERROR"), "the client is unblocked")
        assert c.receive().code == "UNBLOCKED"
        eventually(lambda: not has_blocked_pop(east), "the home has unblocked it")
        c.send("BLPOP", "home:empty", 0)
        c.send("SET", "home:after", 1)
        eventually(lambda: has_blocked_pop(east), "the client blocks")
    eventually(lambda: f"id={client_id} ".encode() not in west.call("CLIENT", "LIST"), "the client is gone")
    eventually(lambda: not has_blocked_pop(east), "the home has unblocked it")
    assert east.call("GET", "home:after") is None
    with west.connect(timeout=60) as listener, west.connect(timeout=60) as cache:
        cache.call("CLIENT", "TRACKING", "on", "REDIRECT", listener.call("CLIENT", "ID"))
        listener.call("SUBSCRIBE", "__redis__:invalidate")
        cache.pipeline([("MULTI",), ("GET", "home:cached"), ("EXEC",)])
        east.call("SET", "home:cached", 1)
        assert listener.receive()[2] == [b"home:cached"]
    assert conflicts(east) == []


def test_users_and_clients_see_the_writes_of_other_regions(region):
    east, west = region("east"), region("west", "notify-keyspace-events=KA")
    group(east, west)
    west.call("ACL", "SETUSER", "app", "on", ">secret", "~cart:*", "~home:own", "+@read", "+@write", "+quorate|region")
    merge(east, west)
    with west.connect(timeout=60) as app, west.connect(timeout=60) as subscriber:
        app.call("AUTH", "app", "secret")
        assert app.call("SET", "home:own", 1) == "OK"
        refused(app, "NOPERM", "SET", "home:other", 1)
        refused(app, "NOPERM", "QUORATE", "REGION", "WRITERS", "x", "west")
        subscriber.call("SUBSCRIBE", "__keyspace@0__:news")
        east.call("HSET", "news", "f", "v")
        assert subscriber.receive()[2] == b"hset"
        for node in (east, west):
            node.link.cut()
        for node in (east, west):
            node.call("MSET", "cart:1", node.port, "private", node.port)
        eventually(lambda: "region east is unreachable" in warnings(west) and metrics(west)['quorate_region_connected{region="east"}'] == 0, "a warning")
        refused(east, "TRYAGAIN region west is unreachable", "QUORATE", "REGION", "WRITERS", "x", "west")
        west.kill()
        west.restart()
    for node in (east, west):
        node.link.heal()
    eventually(lambda: metrics(west)['quorate_region_conflicts_total{reason="overwritten"}'] == 2, "the conflicts are counted")
    (conflict,) = conflicts(west, "MATCH", "priv*")
    assert conflict["key"] == "private" and {conflict["region"], conflict["winner-region"]} == {"east", "west"}
    assert conflicts(west, "FROM", 3) == [] and len(conflicts(west, "COUNT", 1)) == 1
    with west.connect() as app:
        app.call("AUTH", "app", "secret")
        assert [entry["key"] for entry in conflicts(app)] == ["cart:1"]
    eventually(lambda: "region east" not in warnings(west) and metrics(west)["quorate_region_unsettled_keys"] == 0, "all keys are at rest")


def test_mistakes_are_refused(region, make_cluster):
    east, west, nameless = region("east"), region("west"), make_cluster([SECRET]).start(1).nodes[0]
    join = ("QUORATE", "REGION", "JOIN", east.link.address)
    refused(nameless, "start node 1 with --region", *join)
    refused(east, "belongs to this cluster", *join)
    refused(east, "not one of several active-active regions", "QUORATE", "REGION", "WRITERS", "a", "east")
    refused(east, "NOAUTH", "QUORATE", "LINK", "AS", "default", 0, 2, 0, 0)
    refused(west, "cannot join: 127.0.0.1", "QUORATE", "REGION", "JOIN", f"127.0.0.1:{next(free_ports())}")
    west.call("SET", "mine", 1)
    refused(west, "only an empty cluster", *join)
    west.call("DEL", "mine")
    west.call("CONFIG", "SET", "region-secret", "another secret, as long")
    refused(west, "region-secret differs", *join)
    west.call("CONFIG", "SET", *SECRET.split("="))
    assert states(east) == {}
    group(east, west)
    refused(west, "already an active-active region", *join)
    refused(west, "no region north", "QUORATE", "REGION", "WRITERS", "a", "north")
    refused(west, "needs a writer", "QUORATE", "REGION", "WRITERS", "")
    refused(west, "may still write keys", "QUORATE", "REGION", "REMOVE", "west")
    refused(west, "remove it, or them, first", "QUORATE", "REGION", "LEAVE")
    refused(west, "one log", "CONFIG", "SET", "shard-logs", "separate")
    assert "region east: primary, connected, its writes older than" in run("status", "--addr", f"127.0.0.1:{west.port}")[1]
    assert west.call("QUORATE", "REGION", "WRITERS") == [[b"", b"east", b"west"], [b"home:", b"east"]]
    # A full backlog refuses writes, and loses none.
    west.link.cut()
    west.call("CONFIG", "SET", "region-backlog-max", "1mb")
    west.call("SET", "large", "x" * 2_000_000)
    refused(west, "region-backlog-max", "SET", "k", "v")
    west.link.heal()
    eventually(lambda: west.call("SET", "k", "v"), "writes are accepted again")
    assert east.call("STRLEN", "large") == 2_000_000
    # So does a full checkpoint. A short command makes the region keep a large old value.
    west.call("CONFIG", "SET", "region-backlog-max", "1gb", "region-checkpoint-max", "1mb")
    eventually(lambda: int(west.info("memory")["mem_region_checkpoints"]) < 500_000, "the large value is at rest")
    east.link.cut()
    west.call("DEL", "large")
    refused(west, "region-checkpoint-max", "SET", "k", "v")
    refused(west, "region-checkpoint-max", "EVAL", "redis.call('SET', 'k', 'v')", 0)
    eventually(lambda: "% of region-checkpoint-max" in run("status", "--addr", f"127.0.0.1:{west.port}")[1], "status warns")
    east.link.heal()
    eventually(lambda: west.call("SET", "k", "v"), "writes are accepted again")
    eventually(lambda: east.call("EXISTS", "large") == 0, "the deletion arrives")


def test_regions_come_and_go_under_load_with_a_failover(region):
    east, west, north = region("east", nodes=3), region("west"), region("north")
    group(east, west)
    stable = east.cluster.others(east.cluster.leader())[0]
    counts, stop = {stable: 0, west: 0}, threading.Event()

    def count(node):
        with node.connect(timeout=60) as connection:
            while not stop.wait(0.005):
                connection.call("INCR", "count")
                counts[node] += 1

    threads = [threading.Thread(target=count, args=(node,)) for node in counts]
    for thread in threads:
        thread.start()
    try:
        order(north, "JOIN", f"127.0.0.1:{stable.port}")
        order(north, "WRITERS", "", "east", "west", "north")
        east.cluster.leader().kill()
        assert eventually(lambda: north.call("SET", "home:k", 1, timeout=60), "the home answers") and north.call("INCRBY", "count", 1_000_000)
        order(west, "WRITERS", "", "east", "west")
        order(west, "REMOVE", "north")
        assert all(thread.is_alive() for thread in threads)
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    merge(stable, west)
    assert int(stable.call("GET", "count")) == int(west.call("GET", "count")) == 1_000_000 + sum(counts.values())
    order(north, "LEAVE")
    assert north.call("SET", "home:k", 2) and states(north) == {} and list(states(west)) == ["east", "west"]


def test_a_lost_primary_is_taken_over_and_lists_its_void_writes(region):
    east, west = region("east"), region("west")
    group(east, west)
    east.call("SET", "home:k", "kept")
    merge(east, west)
    for node in (east, west):
        node.link.cut()
    east.call("SET", "home:k", "void")
    order(west, "TAKEOVER", "east")
    assert west.call("APPEND", "home:k", "!") == 5
    for node in (east, west):
        node.link.heal()
    eventually(lambda: "was removed" in warnings(east), "east learns of its removal")
    refused(east, "CLUSTERDOWN REGION", "GET", "home:k")
    order(east, "JOIN", west.link.address)
    assert east.call("GET", "home:k") == b"kept!"
    assert [(entry["reason"], entry["command"]) for entry in conflicts(east)] == [("void", [b"SET", b"home:k", b"void"])]


def test_tls_a_password_eviction_and_a_restore(make_cluster, certificates, tmp_path):
    (tmp_path / "backups").mkdir()
    ports, nodes = [next(free_ports()) for _ in range(2)], []
    for name, port, more in (("east", ports[0], []), ("west", ports[1], [f"backup-to={tmp_path}/backups"])):
        cluster = make_cluster([SECRET, f"region={name}", "shard-logs=shared", f"region-addresses=rediss://localhost:{port}", *more])
        nodes.append(cluster.add(*settings(certificates, port)))
        nodes[-1].wait_answers()
    east, west = nodes
    order(west, "JOIN", f"rediss://localhost:{ports[0]}")
    order(east, "WRITERS", "cache:", "east", "west")
    west.call("SET", "homed", "v")
    east.call("MSET", *(word for n in range(50) for word in (f"cache:{n}", "x" * 1000)))
    merge(east, west)
    west.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", 1)
    eventually(lambda: east.call("DBSIZE") == 1, "west evicts the keys that it writes")
    west.call("CONFIG", "SET", "maxmemory", 0)
    west.call("SET", "cache:new", 1)
    ship(west)
    code, text = run("restore", tmp_path / "backups", "--data-dir", tmp_path / "restored")
    assert code == 0, text
    copy = make_cluster()
    (tmp_path / "restored").rename(copy.folder / "node1")
    restored = copy.add(join=False)
    restored.wait_answers()
    assert restored.call("MGET", "homed", "cache:new") == [b"v", b"1"] and restored.call("SET", "homed", "own") and states(restored) == {}
    east.call("CONFIG", "SET", "requirepass", "secret")
    eventually(lambda: redis.Redis(port=west.port, password="secret").get("homed") == b"v", "the password holds in west")


def test_a_separate_copy_of_a_region_does_not_write_to_the_group(region, make_cluster):
    east, west, copy = region("east"), region("west"), make_cluster([SECRET, "region=west", "shard-logs=shared"])
    group(east, west)
    east.call("SET", "home:order", "paid")
    merge(east, west)
    west.terminate()
    assert run("recover", "--data-dir", shutil.copytree(west.folder, copy.folder / "node1"), "--accept-loss", "--yes")[0] == 0
    node = copy.add(join=False)
    eventually(lambda: "is no member of its group" in warnings(node), "the copy warns")
    with pytest.raises(ErrorReply):
        node.call("DEL", "home:order", timeout=60)
    assert east.call("GET", "home:order") == b"paid"


def test_requests_that_cannot_write_take_no_entry_in_any_region(region):
    east, west = region("east"), region("west")
    group(east, west)
    script = "#!lua flags=no-writes\nreturn {redis.call('get', ARGV[1])}"
    with west.connect() as connection:
        for key in ("shared", "home:k"):
            connection.call("SET", key, "v")
            merge(east, west)
            for request in ([("MULTI",), ("GET", key), ("EXEC",)], [("EVAL", script, 1, key, key)]):
                before = east.digest()[0] + west.digest()[0]
                assert [connection.pipeline(request)[-1] for _ in range(100)] == [[b"v"]] * 100
                assert east.digest()[0] + west.digest()[0] - before <= 50
        refused(connection, "CROSSREGION", "EVAL", script, 0, "home:k")


def test_documents_and_filters_merge_after_a_partition(region):
    east, west = region("east"), region("west")
    group(east, west)
    refused(west, "^NOHOME", "CF.ADD", "seen", "a")
    assert west.call("CF.ADD", "home:seen", "a") == 1
    east.call("JSON.SET", "cart", "$", '{"views":0}')
    merge(east, west)
    for node in (east, west):
        node.link.cut()
    for node, name in ((east, "east"), (west, "west")):
        node.call("JSON.SET", "cart", f"$.{name}", "1")
        node.call("JSON.NUMINCRBY", "cart", "$.views", 1)
        node.call("BF.INSERT", "visitors", "CAPACITY", 1, "NONSCALING", "ITEMS", name)
    for node in (east, west):
        node.link.heal()
    merge(east, west)
    for node in (east, west):
        assert node.call("JSON.GET", "cart", "$.*") == b"[2,1,1]"
        assert node.call("BF.MEXISTS", "visitors", "east", "west") == [1, 1]


@pytest.mark.extended
def test_a_blocked_command_fails_while_its_home_hangs(region):
    east, west = region("east"), region("west")
    group(east, west)
    with west.connect(timeout=120) as worker:
        worker.send("BLPOP", "home:jobs", 0)
        eventually(lambda: has_blocked_pop(east), "the home has the command")
        east.stop()
        assert worker.receive().code == "UNKNOWN"
        east.cont()


@pytest.mark.extended
def test_a_home_node_that_stops_disconnects_the_blocked_clients_of_other_regions(region):
    east, west = region("east"), region("west")
    group(east, west)
    with west.connect(timeout=60) as worker:
        worker.send("BLPOP", "home:jobs", 0)
        eventually(lambda: has_blocked_pop(east), "the home has the command")
        east.terminate()
        with pytest.raises(ConnectionError):
            worker.receive()


@pytest.mark.extended
@pytest.mark.parametrize("takes_over", [False, True])
def test_the_home_pops_nothing_for_the_clients_of_a_lost_region(region, takes_over):
    east, west = region("east"), region("west")
    group(east, west)
    with west.connect(timeout=60) as worker:
        worker.send("BLPOP", "home:jobs", 0)
        eventually(lambda: has_blocked_pop(east), "the home has the command")
        west.stop()
        if takes_over:
            order(east, "TAKEOVER", "west")
        eventually(lambda: not has_blocked_pop(east), "the home has unblocked it")
        assert east.call("RPUSH", "home:jobs", "job") == 1
        assert east.call("LRANGE", "home:jobs", 0, -1) == [b"job"]
        west.cont()


@pytest.mark.extended
def test_a_takeover_flushes_client_side_caches(region):
    east, west = region("east"), region("west")
    group(east, west)
    order(east, "WRITERS", "west:", "west")
    with east.connect(timeout=60) as listener, east.connect(timeout=60) as cache:
        cache.call("CLIENT", "TRACKING", "on", "REDIRECT", listener.call("CLIENT", "ID"))
        listener.call("SUBSCRIBE", "__redis__:invalidate")
        cache.call("GET", "west:price")
        west.kill()
        order(east, "TAKEOVER", "west")
        assert listener.receive()[2] is None
