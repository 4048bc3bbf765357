"""An active-active region that moves to new hosts while another region lacks its writes."""

import contextlib

import pytest
from support.active_regions import SECRET, group, merge, order, refused
from support.cluster import eventually
from support.resp_client import ErrorReply

pytestmark = [pytest.mark.slow_elections, pytest.mark.extended]


def start_with_gap(region):
    """East has two old and three new nodes. Only the old ones have the write that west lacks, and west is down."""
    old = region("east", "snapshot-log-size=1mb", "log-keep-size=0", "segment-size=1mb", nodes=2)
    east, west = old.cluster, region("west")
    group(old, west)
    merge(old, west)
    west.kill()
    old.call("SET", "unsent", "in the gap")
    for n in range(100):
        old.call("SET", f"page{n % 4}", "x" * 100_000)

    # With another secret, these nodes get a snapshot but cannot fetch changesets.
    for _ in range(3):
        east.add(settings=["region-secret=not the secret of the regions"]).wait_answers()
    new = east.nodes[2:]
    east.wait_voters(3)
    eventually(lambda: "lacks changesets" in str(new[0].status()), "a new node has a gap")
    return east, new, west


def test_a_node_leaves_only_once_the_other_voters_have_its_changesets(region):
    east, new, west = start_with_gap(region)
    with new[0].connect(timeout=120) as connection:
        refused(connection, "nothing was changed: node . still fetches changesets", "QUORATE", "NODE", "REMOVE", 1)
        refused(connection, "TRYAGAIN node 1 is drained, but node . still fetches", "QUORATE", "NODE", "DRAIN", 1)

    for node in new:
        node.call("CONFIG", "SET", *SECRET.split("="))
    for node in east.nodes[:2]:
        eventually(lambda node=node: new[0].call("QUORATE", "NODE", "DRAIN", node.number, timeout=60), "it can stop", timeout=120)
        node.kill()
        eventually(lambda node=node: new[0].call("QUORATE", "NODE", "REMOVE", node.number, timeout=60), "it is removed")

    west.launch()
    eventually(lambda: west.call("GET", "unsent") == b"in the gap", "west gets the write", timeout=120)


def lose_old_nodes(east, new):
    for node in east.nodes[:2]:
        with contextlib.suppress(ErrorReply):
            new[0].call("QUORATE", "NODE", "DRAIN", node.number, timeout=120)
    eventually(lambda: not {"leader", "follower"} & {new[0].roles()[node.number] for node in east.nodes[:2]}, "the new nodes vote")
    for node in east.nodes[:2]:
        node.kill()
    for node in new:
        node.call("CONFIG", "SET", *SECRET.split("="))

    eventually(lambda: "no node provides them" in str(new[0].status()), "the nodes report the loss", timeout=120)


def test_a_node_that_is_down_with_the_only_changesets_stays_until_a_takeover(region):
    east, new, west = start_with_gap(region)
    lose_old_nodes(east, new)
    with new[0].connect(timeout=120) as connection:
        refused(connection, "nothing was changed: no other running node .* TAKEOVER", "QUORATE", "NODE", "REMOVE", 1)

    order(new[0], "TAKEOVER", "west", "FORCE")
    eventually(lambda: new[0].call("QUORATE", "NODE", "REMOVE", 1, timeout=60), "it is removed", timeout=120)
    west.restart()
    order(west, "JOIN", f"127.0.0.1:{new[0].port}")
    assert west.call("GET", "unsent") == b"in the gap"


def test_a_forced_recovery_removes_the_nodes_with_the_only_changesets(region):
    east, new, _ = start_with_gap(region)
    lose_old_nodes(east, new)

    assert new[0].call("QUORATE", "RECOVER", "ACCEPT-LOSS", 1, 2, timeout=120) == []
    assert sorted(new[0].members()) == [node.number for node in new]


def test_a_recovered_region_keeps_a_running_node_with_the_only_changesets(region):
    east, new, _ = start_with_gap(region)
    east.nodes[1].kill()
    eventually(lambda: new[0].call("QUORATE", "RECOVER", "ACCEPT-LOSS", 2, timeout=120) == [], "it recovers", timeout=120)

    with new[0].connect(timeout=120) as connection:
        refused(connection, "nothing was changed: node . still fetches changesets", "QUORATE", "NODE", "REMOVE", 1)
