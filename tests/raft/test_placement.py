"""Who votes and who leads: zones, draining, replacement, witnesses."""

import subprocess

import pytest
from support.cluster import binary, eventually
from support.endpoints import health
from support.load import Load
from support.resp_client import ErrorReply, as_map


def voters(node):
    return {number for number, role in node.roles().items() if role != "learner"}


def leaders(node):
    return {as_map(shard)["leader"] for shard in node.ask("QUORATE", "SHARDS")}


def in_zones(cluster, zones):
    for zone in zones:
        cluster.add("--zone", zone).wait_answers()
    return cluster


def test_votes_spread_over_zones_and_a_silent_voter_is_replaced_in_its_own(make_cluster):
    cluster = in_zones(make_cluster(["shards=2", "write-timeout=30000"]), "aabc")
    node = cluster.node(3)
    eventually(lambda: voters(node) in ({1, 3, 4}, {2, 3, 4}), "each zone has a vote")
    in_zones(cluster, "c")
    with Load([node], clients=4) as load:
        node.call("CONFIG", "SET", "leader-zone", "b", "replace-after", 4)
        eventually(lambda: leaders(node) == {3}, "the preferred zone leads")
        eventually(lambda: [health(each, "leader") for each in cluster.nodes] == [503, 503, 200, 503, 503], "balancers hear of it")
        cluster.node(4).kill()
        eventually(lambda: voters(node) - {1, 2} == {3, 5}, "its neighbour votes in its place")
    assert not load.errors()
    load.assert_kept(cluster.node(5))


@pytest.mark.extended
def test_a_cluster_changes_all_of_its_machines_without_a_failed_write(make_cluster):
    cluster = make_cluster(["shards=2", "write-timeout=30000"]).start(6)
    node = cluster.node(6)
    with Load([node], clients=4) as load:
        for old in cluster.nodes[:3]:
            assert "can be stopped" in node.call("QUORATE", "NODE", "DRAIN", old.number, timeout=60)
            eventually(lambda old=old: health(old, "ready") == 503 and old.number not in voters(node), "it is out")
            old.kill()
            node.call("QUORATE", "NODE", "REMOVE", old.number, timeout=60)
        assert "no learner can take its vote" in node.call("QUORATE", "NODE", "DRAIN", 4, timeout=60)
        with pytest.raises(ErrorReply, match="majority is needed"):
            node.call("QUORATE", "NODE", "DRAIN", 5)
        node.call("QUORATE", "NODE", "RESUME", 4)
        eventually(lambda: health(cluster.node(4), "ready") == 200, "it is back")
    assert not load.errors() and voters(node) == {4, 5, 6}
    load.assert_kept(cluster.node(4))


@pytest.fixture
def witnessed(make_cluster):
    """Two nodes with data, whose log no longer reaches back to its beginning, and a witness."""
    cluster = make_cluster(["shards=2", "snapshot-log-size=1mb", "log-keep-size=0", "segment-size=1mb", "write-timeout=30000"]).start(2)
    for n in range(100):
        cluster.nodes[0].call("SET", f"old{n}", "x" * 100_000)
    cluster.add("--role", "witness")
    eventually(lambda: cluster.nodes[2].status()["ready"], "the witness has caught up")
    cluster.wait_voters(3)
    return cluster


def test_two_nodes_and_a_witness_survive_the_loss_of_each(witnessed):
    one, two, witness = witnessed.nodes
    for victim, survivor in ((witness, one), (one, two), (two, one)):
        with Load([survivor], clients=4, prefix=f"without{victim.number}") as load:
            victim.kill()
            before = load.acknowledged()
            eventually(lambda load=load, before=before: load.acknowledged() > before + 100, "writes go on")
        assert not load.errors()
        if victim is two:
            # Only the witness can tell it what it has missed.
            one.kill()
        victim.launch()
        eventually(lambda victim=victim: victim.status()["ready"], "it is back")
        load.assert_kept(two)
    eventually(lambda: leaders(two) == {2}, "the witness has handed over")
    assert two.call("STRLEN", "old7") == 100_000
    assert sum(file.stat().st_size for file in witness.folder.rglob("*.snap")) < 100_000


@pytest.mark.extended
def test_a_witness_in_the_third_zone_gets_and_regains_a_vote(make_cluster):
    cluster = in_zones(make_cluster(["write-timeout=30000"]), "aab")
    cluster.wait_voters(3)
    cluster.add("--zone", "c", "--role", "witness")
    node = cluster.node(3)

    def has_both_votes_in_zone_a():
        roles = node.roles()
        return all(roles[number] in ("leader", "follower") for number in (1, 2))

    eventually(lambda: not has_both_votes_in_zone_a(), "the witness takes a vote")
    eventually(lambda: node.call("QUORATE", "NODE", "DRAIN", 4, timeout=60), "the witness is drained")
    eventually(has_both_votes_in_zone_a, "a data node has its vote")
    node.ask("QUORATE", "NODE", "RESUME", 4)
    eventually(lambda: not has_both_votes_in_zone_a(), "the witness regains its vote")
    # A drain replies only after a change of the voters has ended.
    learner = next(number for number in (1, 2) if node.roles()[number] == "learner")
    eventually(lambda: node.call("QUORATE", "NODE", "DRAIN", learner, timeout=60), "the change is complete")

    cluster.node(1).kill()
    cluster.node(2).kill()
    eventually(lambda: node.call("SET", "k", "v", timeout=60), "zone b and the witness serve")


def test_nobody_takes_a_witness_for_a_node_with_data(witnessed):
    node, _, witness = witnessed.nodes
    eventually(lambda: node.roles()[3] == "witness", "it is listed")
    for line in ("CLUSTER SLOTS", "CLUSTER SHARDS", "SENTINEL REPLICAS mymaster"):
        told = str(node.call(*line.split()))
        assert not any(f"{mark}{witness.port}{end}" in told for mark, end in ((" ", ","), ("'", "'"))), line
    assert (health(witness, "live"), health(witness, "ready")) == (200, 503)
    for asked, line in ((witness, "GET old1"), (witness, "SET a 1"), (node, "QUORATE FAILOVER TO 3")):
        with pytest.raises(ErrorReply, match="(?i)witness"):
            asked.call(*line.split())
    node.call("CONFIG", "SET", "requirepass", "secret")

    def wants_password():
        with witness.connect() as connection:
            return "NOAUTH" in str(connection.pipeline([("INFO",)]))

    eventually(wants_password, "it knows the users")
    witness.terminate()
    listen = f"{witness.host}:{witness.port}"
    for args, why in (
        (["server", "--listen", listen, "--data-dir", witness.folder, "--role", "data"], "start it with --role witness"),
        (["server", "--listen", listen, "--data-dir", witness.folder.with_name("new"), "--role", "witness"], "a witness cannot create a cluster"),
        (["recover", "--data-dir", witness.folder, "--accept-loss", "--node-id", "3"], "has no data"),
    ):
        ended = subprocess.run([binary(), *args], capture_output=True, text=True, timeout=60)
        assert ended.returncode and why in ended.stderr, ended.stderr
