"""Nodes that restart while one group lacks its majority."""

import pytest
from support.cluster import Cluster, eventually
from support.endpoints import http
from support.resp_client import ErrorReply
from support.shards import groups, rows, wait_groups

KEYS = [f"key:{n}" for n in range(60)]
PUBLISH = "redis.call('SET', KEYS[1], ARGV[1]) return redis.call('PUBLISH', 'news', ARGV[1])"


@pytest.mark.extended
def test_restarted_nodes_serve_the_logs_that_have_a_majority(make_cluster) -> None:
    cluster: Cluster = make_cluster(["shards=6", "shard-placement=spread", "shard-groups=2"]).start(6)
    first = cluster.nodes[0]
    wait_groups(first, 2)

    # Log 0 keeps its majority without two nodes of the group with the most learners.
    roles, hosts = first.roles(), groups(first)
    log = max(hosts, key=lambda log: sum(roles[n] == "learner" for n in hosts[log]))
    *lost, survivor = (cluster.node(n) for n in sorted(hosts[log], key=lambda n: roles[n] != "learner"))
    rest = cluster.others(*lost)
    logs = {row["shard"]: row["log"] for row in rows(first)}
    key_in = {logs[first.ask("QUORATE", "SLOTS", "OF", key)]: key for key in KEYS}
    lost_key, healthy_key = key_in[log], key_in[3 - log]
    survivor.ask("SET", healthy_key, 0)
    with survivor.connect(60) as subscriber:
        subscriber.call("SUBSCRIBE", "news")
        survivor.ask("EVAL", PUBLISH, 1, lost_key, "before")
        assert subscriber.receive() == [b"message", b"news", b"before"]

    # After a kill, the survivor's log could lack that entry, which it would then receive as a new one.
    for node in cluster.others(survivor):
        node.kill()
    survivor.terminate()
    for node in rest:
        node.launch()
    for node in rest:
        eventually(lambda node=node: node.ask("GET", healthy_key), f"{node} serves the other log", timeout=90)
        eventually(lambda node=node: node.ask("INCR", healthy_key), f"{node} accepts writes")
        eventually(lambda node=node: http(node, "/health/serving")[0] == 200, "load balancers use the node")
        assert http(node, "/health/ready")[0] == 503, "a rolling restart must wait"

    slot = survivor.ask("CLUSTER", "KEYSLOT", lost_key)
    for node in (survivor, cluster.node(hosts[3 - log][0])):
        for command in (("GET", lost_key), ("CLUSTER", "COUNTKEYSINSLOT", slot)):
            with node.connect(60) as connection, pytest.raises(ErrorReply, match="CLUSTERDOWN"):
                connection.call("READONLY")
                connection.call(*command)

    with survivor.connect(60) as connection, pytest.raises(ErrorReply, match="CLUSTERDOWN"):
        connection.call("QUORATE", "DIGEST", "KEY", "", 0, lost_key)

    # A changed cluster-wide parameter needs all logs.
    changed = next(node for node in rest if node is not survivor)
    changed.kill()
    changed.environment["QUORATE_REQUEST_STEPS_MAX"] = "123456789"
    changed.launch()
    eventually(lambda: "the start waits for this log" in changed.log(), "the start waits", timeout=90)
    with pytest.raises(ErrorReply, match="LOADING"):
        changed.ask("GET", healthy_key)
    eventually(lambda: survivor.ask("INCR", healthy_key), "the other log accepts writes")

    with survivor.connect(60) as subscriber:
        subscriber.call("SUBSCRIBE", "news")
        for node in lost:
            node.launch()
        for node in cluster.nodes:
            eventually(lambda node=node: http(node, "/health/ready")[0] == 200, f"{node} is ready")
        assert changed.ask("CONFIG", "GET", "request-steps-max")[1] == b"123456789"
        with survivor.connect(60) as connection:
            connection.call("READONLY")
            assert connection.call("GET", lost_key) == b"before"
            assert connection.call("CLUSTER", "COUNTKEYSINSLOT", slot) == 1

        survivor.ask("EVAL", PUBLISH, 1, lost_key, "after", timeout=60)
        assert subscriber.receive() == [b"message", b"news", b"after"], "the replay repeats no message"
