"""Status, check, INFO and metrics describe the whole cluster, and agree."""

import contextlib
import json
import subprocess
import time
import urllib.request

import pytest
from support.backups import metrics, run, warnings
from support.cluster import HTTP_OFFSET, binary, eventually
from support.origin import Source
from support.resp_client import ErrorReply, as_map


def tool(command, node, *more):
    return run(command, "--addr", f"127.0.0.1:{node.port}", *more)


def test_a_shard_without_a_quorum_counts_everywhere(make_cluster):
    cluster = make_cluster(["shards=4", "shard-placement=spread"]).start(5)

    def holders(node):
        return [set(as_map(shard)["nodes"]) for shard in node.ask("QUORATE", "SHARDS")]

    def stop_two():
        """Two holders of a further shard, of which at most one votes in shard 0. None while copies still move."""
        learners = {id for id, role in cluster.nodes[0].roles().items() if role == "learner"}
        held = holders(cluster.nodes[0])
        counts = [sum(node.number in nodes for nodes in held[1:]) for node in cluster.nodes]
        if sum(counts) != 9 or max(counts) - min(counts) > 1:
            return None
        shard = next(shard for shard in (1, 2, 3) if held[shard] & learners)
        *stopped, third = map(cluster.node, sorted(held[shard], key=lambda id: id not in learners))
        for node in stopped:
            node.stop()
        # A move that was under way may have given the votes to other nodes.
        with contextlib.suppress(AssertionError):
            eventually(lambda: as_map(third.ask("QUORATE", "SHARDS")[shard])["leader"] is None and third.status()["failures-to-spare"] < 0, "no quorum", 8)
            if holders(third)[shard] == held[shard]:
                return shard, third
        for node in stopped:
            node.cont()

    shard, node = eventually(stop_two, "two copies of one shard are gone", timeout=120)
    eventually(lambda: metrics(node)[f'quorate_shard_leader{{shard="{shard}"}}'] == 0, "the shard has no leader")
    eventually(lambda: metrics(node)["quorate_failures_to_spare"] == -1, "the quorum of the shard is gone")
    assert node.info("replication")["quorate_failures_to_spare"] == "-1"
    code, text = tool("status", node, "--json")
    status = json.loads(text)
    assert code == 1 and status["failures_to_spare"] == -1 and status["shards"][shard]["leader"] is None
    code, text = tool("check", node)
    assert code == 1 and f"BAD  shard: shard {shard} has no leader" in text and "BAD  voters" in text, text
    for other in cluster.nodes:
        other.cont()
    eventually(lambda: tool("status", node)[0] == 0, "the cluster serves")
    # The list is empty while no node is ready, as during another election.
    eventually(lambda: any(window["down_ms"] >= 2000 for window in json.loads(tool("status", node, "--json")[1])["downtime"]), "the outage is counted")


@pytest.mark.slow_elections
def test_a_warning_stays_until_there_are_enough_voters_and_names_the_node_that_raises_it(make_cluster, tmp_path):
    cluster = make_cluster().start(3)
    leader = cluster.leader()
    lost = cluster.others(leader)[0]
    assert "failures to spare: 1" in tool("status", leader)[1] and not warnings(leader)
    leader.call("CONFIG", "SET", "backup-to", tmp_path / "not-mounted")
    eventually(lambda: f"warning: node {lost.number}: nothing is saved" in tool("status", leader)[1], "the warning names its node")
    assert "backup: no node confirms a restorable backup yet" in tool("status", leader)[1]
    assert f"BAD  warning: node {lost.number}: nothing is saved" in tool("check", leader)[1]
    eventually(lambda: metrics(leader)["quorate_backups_enabled"] == 1, "every node reports that backups are wanted")
    leader.call("CONFIG", "SET", "backup-to", "")
    lost.kill()
    eventually(lambda: leader.call("QUORATE", "NODE", "REMOVE", lost.number), "it is removed")
    eventually(lambda: "replication-factor is 3: add a node" in warnings(leader), "it warns")
    assert "BAD  warning" in tool("check", leader)[1] and metrics(leader)["quorate_warnings"] >= 1
    cluster.add("--join", f"127.0.0.1:{leader.port}")
    eventually(lambda: not warnings(leader), "there are three voters again")


@pytest.mark.slow_elections
@pytest.mark.parametrize("bug", [None, "MoveIgnoresDiskSpace"])
@pytest.mark.separate_logs
def test_a_move_waits_while_writes_are_refused(make_cluster, bug):
    cluster = make_cluster(["shards=1"])
    cluster.environment = {"QUORATE_INJECT_BUG": bug} if bug else {}
    (node,) = cluster.start(1).nodes
    if bug and "BREAKS ITS PROMISES" not in node.log():
        pytest.skip("this build has no injected bugs")
    node.call("MSET", *(word for n in range(100) for word in (n, n)))
    node.call("CONFIG", "SET", "disk-free-min", 2**60)
    eventually(lambda: node.info("persistence")["quorate_writes_refused"] == "1", "writes are refused")
    node.call("CONFIG", "SET", "shards", 2)
    if not bug:
        eventually(lambda: "node 1: slots do not move" in warnings(node), "it warns")
        last = node.status()["last"]
        time.sleep(1)
        assert node.status()["last"] == last and node.status()["slots-to-move"]
        with pytest.raises(ErrorReply, match="MISCONF .* the disk of node 1"):
            node.call("SET", "k", "v")
        node.call("CONFIG", "SET", "disk-free-min", 0)
    eventually(lambda: node.status()["slots-to-move"] == 0, "the slots have moved")


@pytest.mark.slow_elections
def test_a_new_cluster_gets_its_shards_although_the_disk_is_short(make_cluster):
    (node,) = make_cluster(["shards=4", f"disk-free-min={2**60}"]).start(1).nodes
    assert len(node.call("QUORATE", "SHARDS")) == 4 and node.call("GET", "k") is None


@pytest.mark.slow_elections
def test_an_origin_is_read_without_caching_while_writes_are_refused(make_cluster, tmp_path):
    source, cluster = Source(), make_cluster()
    try:
        # An origin without TLS needs no CA certificates.
        (tmp_path / "none.crt").touch()
        cluster.environment = {"SSL_CERT_FILE": str(tmp_path / "none.crt"), "SSL_CERT_DIR": str(tmp_path)}
        source.values["/a"] = b"value"
        node = cluster.add("--origin", f"page: http://127.0.0.1:{source.server_port}/")
        node.wait_answers()
        node.call("CONFIG", "SET", "disk-free-min", 2**60)
        eventually(lambda: node.info("persistence")["quorate_writes_refused"] == "1", "writes are refused")
        assert node.call("MGET", "page:a", "page:b") == [b"value", None]
        assert node.call("DBSIZE") == 0
    finally:
        source.close()


@pytest.mark.slow_elections
def test_the_proxy_has_metrics(make_cluster):
    cluster = make_cluster()
    (node,), port = cluster.start(1).nodes, next(cluster.ports)

    def scrape():
        with urllib.request.urlopen(f"http://127.0.0.1:{port + HTTP_OFFSET}/metrics", timeout=10) as page:
            return dict(line.split() for line in page.read().decode().splitlines() if not line.startswith("#"))

    with subprocess.Popen([binary(), "proxy", "--listen", f"127.0.0.1:{port}", "--cluster", f"127.0.0.1:{node.port}"], stderr=subprocess.DEVNULL) as proxy:
        try:
            eventually(lambda: scrape()["quorate_proxy_ready"] == "1.0", "the proxy is ready")
            assert run("upgrade", "--addr", f"127.0.0.1:{port}")[0] == 0
            assert scrape()["quorate_proxy_connections_received_total"] == "1"
            node.kill()
            eventually(lambda: scrape()['quorate_proxy_node_ready{node="1"}'] == scrape()["quorate_proxy_ready"] == "0.0", "it has no node")
        finally:
            proxy.kill()
