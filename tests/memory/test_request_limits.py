"""The leader stamps its free memory into each entry, so that every node refuses the same requests (R217)."""

from cluster import eventually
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
        assert 10 < c.call("DBSIZE") <= 105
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
