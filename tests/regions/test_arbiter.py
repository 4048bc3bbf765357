"""A lease and a takeover need a record at the arbiter that is known to be current."""

import pytest
from support.backups import warnings
from support.cluster import eventually
from support.two_regions import confirmed, order, regions, start_regions

pytestmark = [pytest.mark.slow_elections, pytest.mark.extended]


def start(make_cluster):
    """An arbiter, and two regions of one node each. The primary region has a lease."""
    (arbiter,) = make_cluster().start(1).nodes
    (east,), (west,) = start_regions(make_cluster(["region-loss-max=60"]), 1, "--region-arbiter", f"127.0.0.1:{arbiter.port}")
    confirmed(east, "SET", "k", "old")
    eventually(lambda: arbiter.call("KEYS", "*lease"), "east has a lease")
    return arbiter, east, west


def test_an_empty_arbiter_grants_no_lease_until_the_standby_answers(make_cluster):
    arbiter, east, west = start(make_cluster)
    west.kill()
    east.kill()
    arbiter.call("FLUSHALL")
    east.launch()
    eventually(lambda: "has no record of this cluster" in warnings(east), "east gets no lease", timeout=60)
    assert arbiter.call("KEYS", "*lease") == []

    west.launch()
    eventually(lambda: arbiter.call("KEYS", "*lease"), "east has a lease again", timeout=60)


def test_the_standby_does_not_take_over_at_an_arbiter_that_the_leader_has_left(make_cluster):
    _, east, west = start(make_cluster)
    (other,) = make_cluster().start(1).nodes
    east.kill()
    east.args[east.args.index("--region-arbiter") + 1] = f"127.0.0.1:{other.port}"
    east.restart()
    eventually(lambda: "has not renewed its lease at the arbiter of this node" in warnings(west), "west warns", timeout=90)

    east.stop()
    eventually(lambda: "has not renewed its lease at this arbiter" in warnings(west), "the arbiter refuses the claim", timeout=60)
    assert regions(west)["west"]["role"] == "standby"
    east.cont()


def test_a_record_of_an_earlier_timeline_allows_no_automatic_takeover(make_cluster):
    _, east, west = start(make_cluster)
    west.kill()
    east.kill()
    at = west.args.index("--region-arbiter")
    del west.args[at : at + 2]
    west.launch()
    order(west, "TAKEOVER", "east")
    east.restart()
    confirmed(west, "SET", "k", "new")
    eventually(lambda: regions(east)["east"]["stored-ms"] is not None, "east knows its lag")

    west.stop()
    eventually(lambda: "has not renewed its lease at this arbiter" in warnings(east), "the arbiter refuses the claim", timeout=60)
    west.cont()


def test_a_member_warns_if_the_arbiter_has_recorded_its_removal(make_cluster):
    arbiter, _, west = start(make_cluster)
    (record,) = arbiter.call("KEYS", "*}")
    arbiter.call("HSET", record, f"removed:{west.number}", "on 0")
    eventually(lambda: "has recorded the removal of this node" in warnings(west), "west warns", timeout=90)


def test_a_deposed_region_is_told_how_to_take_over(make_cluster):
    _, east, west = start(make_cluster)
    east.kill()
    order(west, "TAKEOVER", "east")
    west.kill()
    east.launch()

    def is_advised():
        with east.connect(timeout=60) as connection:
            return "without region-arbiter" in str(connection.pipeline([("QUORATE", "REGION", "TAKEOVER", "west")]))

    eventually(is_advised, "the refusal names the remedy", timeout=90)


def test_a_deposed_region_cannot_remove_the_other_at_an_empty_arbiter(make_cluster):
    arbiter, east, west = start(make_cluster)
    east.kill()
    order(west, "TAKEOVER", "east")
    west.kill()
    arbiter.call("FLUSHALL")
    east.launch()
    eventually(lambda: "has no record of this cluster" in warnings(east), "east leads without a lease", timeout=60)

    with east.connect(timeout=60) as connection:
        reply = str(connection.pipeline([("QUORATE", "REGION", "REMOVE", "west")]))
    assert "may have taken over" in reply and "without region-arbiter" in reply, reply
    assert "west" in regions(east)


def test_an_empty_arbiter_allows_the_removal_of_a_standby_that_answers(make_cluster):
    arbiter, east, _ = start(make_cluster)
    arbiter.call("FLUSHALL")
    east.call("QUORATE", "REGION", "REMOVE", "west", timeout=60)
    assert list(east.members()) == [east.number]
