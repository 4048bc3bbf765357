"""Wrong wall clocks decide nothing about regions and timelines. The simulator covers a jump of the arbiter's clock during a partition."""

import shutil

import pytest
from support.backups import metrics, run
from support.clocks import DAY, HOUR, ClockNode, WallClock, log_ahead, shift
from support.cluster import eventually
from support.two_regions import confirmed, regions, start_regions

pytestmark = [pytest.mark.slow_elections, pytest.mark.extended]


@pytest.fixture
def make_clocked(make_cluster):
    def make(settings=()):
        cluster = make_cluster(settings)
        cluster.node_class = ClockNode
        return cluster

    return make


def recorded_lag(arbiter):
    """The lag of the last renewal, in milliseconds. None if there is none, or if the leader did not know it."""
    lags = [arbiter.call("HGET", key, "lag") for key in arbiter.call("KEYS", "*}")]
    return next((int(lag) for lag in lags if lag and int(lag) < 2**64 - 1), None)


def test_the_standby_takes_over_although_no_key_of_the_arbiter_expires(make_clocked):
    (arbiter,) = make_clocked().start(1).nodes
    (east,), (west,) = start_regions(make_clocked(["region-loss-max=60"]), 1, "--region-arbiter", f"127.0.0.1:{arbiter.port}")
    arbiter.restart_with_clock(2 * HOUR)
    eventually(lambda: log_ahead(arbiter) > HOUR, "the arbiter's log is ahead")
    arbiter.restart_with_clock(0)

    confirmed(east, "SET", "k", "old")
    eventually(lambda: arbiter.call("KEYS", "*lease") and recorded_lag(arbiter) is not None, "east has a lease")
    eventually(lambda: regions(west)["west"]["stored-ms"] is not None, "west knows its lag")
    east.kill()
    eventually(lambda: regions(west)["west"]["role"] == "primary" and west.call("SET", "k", "new"), "west takes over", timeout=60)


def test_the_lag_grows_after_the_clocks_were_set_back(make_clocked):
    (arbiter,) = make_clocked().start(1).nodes
    cluster = make_clocked()
    _, west = start_regions(cluster, 3, "--region-arbiter", f"127.0.0.1:{arbiter.port}")
    east = cluster.leader()
    shift(cluster.nodes, HOUR)
    eventually(lambda: log_ahead(east) > HOUR / 2, "the log is ahead")
    confirmed(east, "SET", "k", 1)
    eventually(lambda: regions(east)["west"]["at-risk"] == 0, "the leader reports that west has everything")
    shift(cluster.nodes, 0)
    eventually(lambda: abs(metrics(east)["quorate_clock_ahead_seconds"]) < 60, "the leader follows the right time")

    for node in west:
        node.kill()
    east.call("SET", "k", 2)
    eventually(lambda: (recorded_lag(arbiter) or 0) > 2000, "the arbiter learns of the lag")
    assert 2000 < regions(east)["west"]["stored-ms"] < HOUR * 500


def test_a_recovery_with_a_clock_that_is_far_behind_fences_the_lost_nodes(make_cluster, tmp_path):
    cluster = make_cluster().start(3)
    survivor, *lost = cluster.nodes
    survivor.call("SET", "k", "old")
    for node in cluster.nodes:
        node.kill()

    # The lost nodes do not know the new address, so only the recovered node can make the contact.
    (new,) = make_cluster().start(1).nodes
    new.kill()
    shutil.rmtree(new.folder)
    shutil.copytree(survivor.folder, new.folder)
    new.args[new.args.index("--cluster-secret-file") + 1] = str(cluster.secret_file())
    late = WallClock(tmp_path / "late.clock", -60 * DAY)
    code, text = run("recover", "--data-dir", new.folder, "--accept-loss", "--yes", "--replace", environment=late.environment)
    assert code == 0, text
    new.restart()

    for node in lost:
        node.launch().dies_with = 3
    eventually(lambda: not any(node.alive for node in lost), "the lost nodes stop")
    assert new.call("GET", "k") == b"old"
