"""The leader stamps its free memory into each entry, so that every node refuses the same requests (R217)."""

import contextlib
import random

import pytest
from support.active_regions import group, merge
from support.cluster import eventually
from support.fatal_requests import limit_memory
from support.resp_client import encode
from test_relayed_replies import MB

FILL = "for i = 1, 1000 do redis.call('SETBIT', '{k}' .. i, 8e6, 1) end"


def test_a_request_through_a_follower_is_limited_by_the_host_of_the_leader(make_cluster):
    cluster = make_cluster(["shards=1", "host-memory=200mb"]).start(3)
    leader = cluster.leader()
    follower = cluster.others(leader)[0]
    assert 20 * MB <= int(leader.info("memory")["request_memory_limit"]) <= 100 * MB

    with follower.connect(timeout=120) as c:
        too_large = c.pipeline([("MULTI",), ("SET", "first", 1), ("SETBIT", "large", 150 * MB * 8, 1), ("EXEC",)])[-1]
        assert too_large.code == "EXECABORT" and "request-memory-max" in str(too_large)
        assert c.call("DBSIZE") == 0

        (ended,) = c.pipeline([("EVAL", FILL, 0)])
        assert str(ended).startswith("OOM the script was ended")
        assert c.call("DBSIZE") == 0
        assert c.call("EVAL", FILL.replace("1000", "10"), 0) is None
    cluster.assert_digests_equal()

    # The node replays the limit of the entry, whatever its host has now.
    follower.args += ["--set", "host-memory=8gb"]
    follower.kill()
    follower.restart()
    cluster.assert_digests_equal()


def test_a_full_host_without_maxmemory_refuses_writes_and_allows_deletes(make_cluster):
    node = make_cluster(["shards=1"]).start(1).nodes[0]
    with node.connect(timeout=120) as c:
        c.call("SETBIT", "large", 100 * MB * 8, 1)
        c.call("CONFIG", "SET", "host-memory", int(node.info("memory")["used_memory"]))
        eventually(lambda: str(c.pipeline([("SET", "k", 1)])[0]).startswith("OOM"), "writes are refused")
        assert "the host has little memory left" in node.log()

        assert c.call("DEL", "large") == 1
        eventually(lambda: c.call("SET", "k", 1), "writes are accepted again")


def limited(make_cluster, tmp_path, *settings, megabytes=500):
    """A node that the kernel ends when it takes more memory."""
    cluster = make_cluster(["cores=1", "write-timeout=120000", *settings])
    limit_memory(cluster, tmp_path, megabytes)
    return cluster.start(1).nodes[0]


def assert_survives(node):
    assert node.alive and node.call("PING") == "PONG"
    node.kill()
    node.restart()
    eventually(lambda: node.call("DBSIZE") >= 0, "the node has replayed its log", timeout=120)


def test_a_script_under_a_capture_of_values_does_not_end_the_node(make_cluster, tmp_path):
    node = limited(make_cluster, tmp_path, "shards=1")
    with node.connect(timeout=120) as c:
        c.call("HSET", "h", *(word for n in range(500) for word in (n, random.Random(n).randbytes(100))))
        c.call("XCFGSET", "changes", "CAPTURE", "h", "VALUES")
        assert c.call("EVAL", "for i = 1, 20000 do redis.call('HINCRBY', 'h', 'n', 1) end return 1", 0) == 1
        assert c.call("XLEN", "changes") == 20000
    assert_survives(node)


@pytest.mark.extended
def test_a_region_refuses_values_that_it_has_no_room_to_send(make_cluster, tmp_path):
    def settings(name):
        return ["region-secret=a secret of the regions", f"region={name}", "shard-logs=shared"]

    east, west = limited(make_cluster, tmp_path, *settings("east")), make_cluster(settings("west")).start(1).nodes[0]
    group(east, west)
    with east.connect(timeout=120) as c:
        c.call("SETBIT", "a", 32 * MB * 8, 1)
        assert c.pipeline([("BITOP", "NOT", "b", "a")])[0].code == "OOM"
        c.call("DEL", "a")
        copies = "redis.call('SETRANGE', 'c', 1e6, 'x') for i = 1, 1000 do redis.call('COPY', 'c', 'c' .. i) end"
        eventually(lambda: "the script was ended" in str(c.pipeline([("EVAL", copies, 0)])[0]), "the script reaches its limit")
        assert c.call("DBSIZE") == 0
        eventually(lambda: c.call("EVAL", copies.replace("1000", "5"), 0) is None, "a smaller script fits")
    merge(east, west)
    assert west.call("DBSIZE") == east.call("DBSIZE") == 6
    assert_survives(east)


def test_a_script_that_needs_several_logs_is_limited_by_the_host(make_cluster, tmp_path):
    node = limited(make_cluster, tmp_path, "shards=4", "shard-logs=separate")
    script = "local v = string.rep('x', 1e6) for i = 1, 1000 do redis.call('SET', KEYS[i % 4 + 1], v) end"
    with node.connect(timeout=120) as c:
        (refused,) = c.pipeline([("EVAL", script, 4, "a", "b", "c", "d")])
        assert refused.code == "OOM" and "request-memory-max" in str(refused)
        assert c.call("DBSIZE") == 0
    assert_survives(node)


@pytest.mark.parametrize("tags", ["aa", "ab"], ids=["one log", "two logs"])
def test_a_script_beyond_the_limit_has_no_effect_with_separate_logs(make_cluster, tags):
    (node,) = make_cluster(["shards=4", "shard-logs=separate", "request-memory-max=20mb"]).start(1).nodes
    first, second = f"{{{tags[0]}}}1", f"{{{tags[1]}}}2"
    script = "redis.call('INCR', KEYS[1]) return redis.call('SETBIT', KEYS[2], ARGV[1], 1)"
    too_large, small = (("EVAL", script, 2, first, second, bit) for bit in (800 * MB, 7))
    with node.connect(timeout=120) as c:
        c.call("SCRIPT", "LOAD", script)
        assert "Its writes were rolled back" in str(c.pipeline([too_large])[0])
        replies = c.pipeline([("INCR", first), too_large, small, too_large, ("INCR", first)])
        assert [reply.code for reply in replies[1::2]] == ["OOM", "OOM"] and replies[::2] == [1, 0, 3]

        c.call("QADD", "{a}jobs", f'EVAL "{script}" 2 {first} {second} {800 * MB}', "CALL", "ID", "large")
        eventually(lambda: "rolled back" in str(c.call("QINFO", "{a}jobs", "ID", "large")), "the job has failed")
        assert int(c.call("GET", first)) == 3


def test_a_monitor_is_closed_before_a_script_fills_the_memory_with_its_lines(make_cluster, tmp_path):
    node = limited(make_cluster, tmp_path, "shards=1")
    with node.connect() as monitor, node.connect(timeout=120) as c:
        monitor.call("MONITOR")
        assert c.call("EVAL", "local v = string.rep('x', 1e6) for i = 1, 900 do redis.call('SET', 'k', v) end return 1", 0) == 1
    assert "its unread output exceeds queue-memory-limit" in node.log()
    assert node.call("PING") == "PONG"


@pytest.mark.extended_except("4194304")
@pytest.mark.parametrize("size", [MB // 2, 4 * MB])
def test_a_large_value_for_many_blocked_clients_does_not_end_the_node(make_cluster, tmp_path, size):
    node = limited(make_cluster, tmp_path, "shards=1", megabytes=700)
    count = min(900, 1200 * MB // size)
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            stack.enter_context(node.open_socket()).sendall(encode("XREAD", "BLOCK", 0, "STREAMS", "s", "$"))
        eventually(lambda: node.info("clients")["blocked_clients"] == str(count), "all clients block")
        node.call("XADD", "s", "*", "f", "x" * size, timeout=120)
        assert int(node.info("memory")["used_memory_peak"]) < 400 * MB


def test_writes_wait_for_a_snapshot_whose_old_values_fill_the_host(make_cluster):
    node = make_cluster(["shards=1", "host-memory=420mb", "maxmemory=300mb", "write-timeout=120000"]).start(1).nodes[0]
    with node.connect(timeout=120) as c:

        def fill():
            for n in range(50):
                assert c.call("SETBIT", n, 4 * MB * 8 - 1, 1) == 0

        fill()
        c.call("BGSAVE")
        c.call("FLUSHALL")
        fill()
    assert int(node.info("memory")["used_memory_peak"]) < 420 * MB


def test_a_maxmemory_above_the_host_does_not_end_the_node(make_cluster):
    node = make_cluster(["shards=1", "host-memory=250mb", "maxmemory=8gb", "write-timeout=120000"]).start(1).nodes[0]
    with node.connect(timeout=120) as c:
        replies = [c.pipeline([("SETBIT", n, 2 * MB * 8 - 1, 1)])[0] for n in range(150)]
    assert replies[0] == 0 and any(str(reply).startswith("OOM") for reply in replies)
    assert int(node.info("memory")["used_memory_peak"]) < 270 * MB


def test_a_lone_client_gets_no_more_memory_than_the_host_has_left(make_cluster):
    node = make_cluster(["shards=1", "host-memory=300mb", "write-timeout=120000"]).start(1).nodes[0]
    with node.connect(timeout=120) as c:
        c.call("SETBIT", "k", 10 * MB * 8 - 1, 1)
        assert len(c.call("MGET", *["k"] * 8)) == 8
        (reply,) = c.pipeline([("MGET", *["k"] * 40)])
        assert "no memory for so large a reply" in str(reply)
        (reply,) = c.pipeline([("SET", "large", b"x" * (200 * MB))])
        assert "no memory for so large a command" in str(reply)
        *_, result = c.pipeline([("MULTI",), *[("SET", "large", b"x" * 50_000)] * 6000, ("EXEC",)])
        assert result.code == "EXECABORT" and c.call("EXISTS", "large") == 0
    assert int(node.info("memory")["used_memory_peak"]) < 300 * MB


def test_a_reply_leaves_room_for_memory_that_is_not_counted(make_cluster):
    node = make_cluster(["shards=1", "write-timeout=120000"]).start(1).nodes[0]
    with node.connect(timeout=120) as c:
        for key, megabytes in [("ballast", 250), ("k", 40)]:
            c.call("SETBIT", key, megabytes * MB * 8 - 1, 1)
        used = int(node.info("memory")["used_memory"])
        c.call("CONFIG", "SET", "host-memory", used + 60 * MB)
        assert "no memory for so large a reply" in str(c.pipeline([("MGET", "k")])[0])[:200]
        c.call("CONFIG", "SET", "host-memory", used + 120 * MB)
        assert len(c.call("MGET", "k")[0]) == 40 * MB


def test_a_cache_whose_maxmemory_is_near_the_host_evicts(make_cluster):
    node = make_cluster(["shards=1", "host-memory=400mb", "maxmemory=370mb", "maxmemory-policy=allkeys-lru"]).start(1).nodes[0]
    with node.connect(timeout=120) as c:
        for n in range(900):
            assert c.call("SETBIT", n, MB * 4 - 1, 1) == 0
        assert 300 < c.call("DBSIZE") < 900


def test_a_pop_on_a_full_host_gets_a_reply_that_fits(make_cluster):
    node = make_cluster(["shards=1", "write-timeout=120000"]).start(1).nodes[0]
    with node.connect(timeout=120) as c:
        c.call("EVAL", "for i = 1, 100 do redis.call('RPUSH', KEYS[1], string.rep('x', 1e6)) end", 1, "l")
        c.call("CONFIG", "SET", "host-memory", int(node.info("memory")["used_memory"]) + 100 * MB)
        assert len(c.call("LPOP", "l", 70)) == 70
