"""What active-active regions share beside their keys: messages, confirmations, snapshots and Redis replicas."""

import pytest
from support.active_regions import group, merge, order, refused, states
from support.cluster import eventually
from support.transfer import arrives, contents

pytestmark = pytest.mark.slow_elections


def test_messages_cross_regions_with_a_forwarded_transaction_or_the_setting(region):
    east, west = region("east"), region("west")
    group(east, west)
    with west.connect(timeout=60) as subscriber, west.connect(timeout=60) as c:
        subscriber.call("SUBSCRIBE", "news")
        east.call("PUBLISH", "news", "local")
        c.pipeline([("MULTI",), ("SET", "home:result", 1), ("PUBLISH", "news", "done"), ("EXEC",)])
        assert subscriber.receive()[2] == b"done"
        c.call("ONCE", east.call("ONCE"), 1, "EVAL", "redis.call('INCR', KEYS[1]) redis.call('PUBLISH', 'news', 'once')", 1, "shared")
        assert subscriber.receive()[2] == b"once"
        east.call("CONFIG", "SET", "region-pubsub", "global")
        east.call("PUBLISH", "news", "global")
        assert subscriber.receive()[2] == b"global"


def test_a_standby_cannot_join_an_active_region(region):
    east, west = region("east"), region("west")
    group(east, west)
    node = west.cluster.add("--region", "north")
    node.dies_with = node.process.wait(60)
    assert node.dies_with and "cannot have a standby" in node.log()


def test_wait_and_snapshots_cover_forwarded_writes(region):
    east, west, north = region("east"), region("west"), region("north")
    group(east, west, north)
    with west.connect(timeout=60) as c:
        for n in range(1, 6):
            assert c.pipeline([("INCR", "home:n"), ("QUORATE", "REGION", "WAIT", 2, 50_000)]) == [n, 2]
            with north.connect() as reader:
                assert reader.pipeline([("READONLY",), ("GET", "home:n")])[1] == b"%d" % n
        c.call("SET", "home:own", "mine")
        eventually(lambda: c.call("QUORATE", "SNAPSHOT"), "the snapshot opens")
        assert c.call("GET", "home:own") == b"mine"


def test_a_request_runs_once_although_its_home_moves(region):
    east, west = region("east"), region("west")
    group(east, west)
    requests = [("ONCE", node.call("ONCE"), 1, "INCR", key) for node in (east, west) for key in (f"home:{node.port}", f"shared:{node.port}")]
    assert [west.call(*request) for request in requests] == [1] * 4
    order(east, "SWITCH", "west")
    for node in (east, west):
        assert [eventually(lambda node=node, request=request: node.call(*request), "the retry is answered") for request in requests] == [1] * 4


def test_writers_names_the_job_that_it_would_stop(region):
    east, west = region("east"), region("west")
    group(east, west)
    east.call("QADD", "home:cron", "INCR runs", "CALL", "ID", "tick", "EVERY", 600_000)
    merge(east, west)
    refused(west, "would stop the queue home:cron", "QUORATE", "REGION", "WRITERS", "home:", "east", "west")
    assert "it stops the queue home:cron" in order(west, "WRITERS", "home:", "east", "west", "FORCE")


def test_a_redis_replica_follows_the_writes_of_both_regions(region, beside):
    east, west = region("east"), region("west")
    group(east, west)
    replica = beside.redis("valkey", "propagation-error-behavior panic").follow(east)
    lines = ["RPUSH l a b c", "LPOP l", "LSET l 0 x", "LTRIM l 0 5", "APPEND t x", "INCRBYFLOAT f 0.1", "ZINCRBY z 1.5 m", "ZADD z GT 3 n", "HINCRBY h f 2"]
    lines += ["SADD s a b", "SPOP s", "SETBIT b 9 1", "PEXPIRE t 900000", "XADD x * f v", "LINSERT l BEFORE x y", "LREM l 1 y"]
    for writers in ([west], [east, west], [west]):
        for line in lines:
            for node in writers:
                node.call(*line.split())
            east.call("QUORATE", "REGION", "WAIT", 1, 1)
        merge(east, west)
        arrives(east, replica)
        assert contents(replica) == contents(east)


def counted_memory(node):
    memory = node.info("memory")
    return int(memory["used_memory"]) - int(memory["mem_not_counted_for_evict"])


def test_a_full_cache_that_is_cut_off_keeps_old_and_new_keys(region):
    east, west = region("east"), region("west")
    group(east, west)
    old, new = ([f"{name}:{n}" for n in range(50)] for name in ("old", "new"))
    east.call("MSET", *(word for key in old for word in (key, "x" * 20_000)))
    merge(east, west)
    for node in (east, west):
        node.link.cut()
    eventually(lambda: states(east)["west"] == "unreachable", "east notices")
    east.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", counted_memory(east) - 500_000)
    for key in new:
        east.call("SET", key, "x" * 20_000)
    assert east.call("EXISTS", *old, *new) == 100


def test_eviction_asks_the_regions_that_it_reaches(region):
    east, west, north = (region(name, "maxmemory-policy=allkeys-lfu", "lfu-decay-time=0") for name in ("east", "west", "north"))
    group(east, west, north)
    north.kill()
    eventually(lambda: states(east)["north"] == "unreachable", "east notices")
    hot = [f"hot:{n}" for n in range(30)]
    west.call("MSET", *(word for key in hot for word in (key, 1)))
    west.call("MGET", *hot * 200)
    # With room for only a few pages, a burst of writes can leave nothing to evict but the hot keys.
    east.call("CONFIG", "SET", "maxmemory", counted_memory(east) + 10_000_000)
    for n in range(600):
        eventually(lambda n=n: east.call("SET", f"page:{n}", "x" * 50_000), "there is room")
    eventually(lambda: int(east.info("stats")["evicted_keys"]) > 200, "east evicts")
    assert east.call("EXISTS", *hot) == len(hot)


def test_a_request_runs_in_the_home_of_its_watched_key(region):
    east, west = region("east", "write-timeout=600000"), region("west")
    group(east, west)
    with west.connect(timeout=60) as c:
        request = [("WATCH", "home:price"), ("MULTI",), ("ONCE", c.call("ONCE"), 1), ("INCR", "cart"), ("EXEC",)]
        assert [c.pipeline(request)[-1][-1] for _ in range(2)] == [1, 1]
