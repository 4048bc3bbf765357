"""Rollbacks, copies and recoveries that leave active-active regions with different histories (R206)."""

import re
import shutil

import pytest
from support.active_regions import group, merge, order, refused, states
from support.backups import run, warnings
from support.cluster import eventually
from support.endpoints import is_ready
from support.group_histories import assert_both_histories_survive, confirm, copy_volume, roll_back, start
from support.group_runbooks import assert_connected, at, rejoin, replay

pytestmark = pytest.mark.slow_elections


def test_both_regions_remember_a_rollback(region):
    east, west = region("east"), region("west")
    group(east, west)
    copy_volume(west)
    confirm(west, "SET", "sent", 1)
    confirm(east, "SET", "acknowledged", 1)
    roll_back(west)
    start(west)
    eventually(lambda: "is no member" in warnings(west), "west learns of it")
    eventually(lambda: "is no member" not in warnings(east) and states(east)["west"] == "diverged", "east learns of it")

    # Each one restarts while the other is down.
    east.kill()
    west.kill()
    west.launch()
    eventually(lambda: "is no member" in warnings(west), "west remembers it")
    refused(west, "CLUSTERDOWN REGION", "GET", "sent")
    west.kill()
    start(east)
    index = east.digest()[0]
    eventually(lambda: east.digest()[0] > index + 3, "east has reported on its links again")
    assert states(east)["west"] == "diverged" and "QUORATE REGION TAKEOVER" in warnings(east)

    west.launch()
    order(east, "TAKEOVER", "west")
    rejoin(west, east)
    assert_connected(east, west)
    assert west.call("MGET", "sent", "acknowledged") == [b"1", b"1"]


def test_join_keeps_the_writes_that_the_other_side_has_forgotten(region):
    east, west = region("east"), region("west")
    group(east, west)
    west.link.cut()
    copy_volume(east)
    east.call("SET", "paid", 1)
    eventually(lambda: west.call("GET", "paid"), "west has the write")
    roll_back(east)
    east.link.cut()
    start(east)
    order(east, "TAKEOVER", "west")
    east.link.heal()
    eventually(lambda: not is_ready(west), "west learns of it")
    refused(west, "may erase the only copy", "QUORATE", "REGION", "JOIN", at(east))
    eventually(lambda: states(west)["east"] == "unreachable", "a removed region fetches nothing")


def test_the_file_of_a_rollback_omits_what_one_region_had_confirmed(region):
    nodes = east, west, north = region("east"), region("west"), region("north")
    group(*nodes)
    north.kill()
    confirm(west, "INCRBY", "n", 100)
    copy_volume(west)
    start(north)
    merge(*nodes)
    roll_back(west)
    for node in nodes:
        node.link.cut()
    start(west)
    west.call("INCR", "n")
    for node in nodes:
        node.link.heal()
    eventually(lambda: not is_ready(west), "west learns of it")
    order(east, "TAKEOVER", "west")
    rejoin(west, east)
    replay(west, east)
    assert east.call("GET", "n") == b"101"


def test_a_merged_flush_is_one_mass_deletion(region):
    nodes = east, west = region("east"), region("west", "region-history-max=1")
    group(*nodes)
    confirm(east, "MSET", *(word for n in range(9000) for word in (n, 1)))
    for node in nodes:
        node.link.cut()
    east.call("FLUSHALL")
    eventually(lambda: west.call("INCR", "n") and states(west)["east"] == "unreachable", "west detaches east")
    for node in nodes:
        node.link.heal()
    eventually(lambda: west.call("DBSIZE") < 10 and states(west)["east"] == "connected", "they have merged", timeout=60)
    west.terminate()
    assert re.findall(r"keys (\d\d\d)\d -> ", run("restore", west.folder, "--deletions")[1]) == ["900"]


def test_two_regions_with_different_histories_of_a_third_one_lose_neither(region):
    assert_both_histories_survive(region("east"), region("west"), region("north"))


def test_a_region_that_was_rolled_back_and_recovered_saves_its_new_writes(region):
    east, west = region("east"), region("west")
    group(east, west)
    copy_volume(west)
    for _ in range(8):
        confirm(west, "INCR", "n")
    roll_back(west)
    for node in (east, west):
        node.link.cut()
    start(west)
    west.call("INCRBY", "n", 100)
    west.kill()
    assert run("recover", "--data-dir", west.folder, "--accept-loss", "--yes")[0] == 0
    west.launch()
    order(east, "TAKEOVER", "west")
    for node in (east, west):
        node.link.heal()
    rejoin(west, east)
    replay(west, east)
    assert east.call("GET", "n") == b"108"


def test_the_copy_of_a_whole_group_ends_no_membership(region):
    nodes = east, west = region("east"), region("west")
    group(east, west)
    for node in nodes:
        node.terminate()
        shutil.copytree(node.folder, f"{node.folder}.copy")
    start(*nodes)
    assert_connected(*nodes)
    east.terminate()
    shutil.copytree(east.folder, f"{east.folder}.drill")
    for node in nodes:
        roll_back(node)
    start(*nodes)
    assert_connected(*nodes)
    shutil.move(f"{east.folder}.drill", f"{east.folder}.copy")
    roll_back(east)
    start(east)
    eventually(lambda: "another history" in warnings(east) and "another history" in warnings(west), "both refuse the link")
    assert is_ready(east) and is_ready(west)


def test_a_region_learns_of_its_removal_from_one_that_has_joined_since(region):
    east, west, north = region("east"), region("west"), region("north")
    group(east, west)
    west.link.cut()
    west.call("SET", "void", 1)
    west.kill()
    order(east, "TAKEOVER", "west")
    order(north, "JOIN", at(east))
    order(east, "SWITCH", "north")
    order(north, "REMOVE", "east")
    east.kill()
    west.link.heal()
    start(west)
    eventually(lambda: "west was removed, but still accepts writes" in warnings(north), "north warns", timeout=60)
    rejoin(west, north)
    # Its first copy does not show which keys the group had deleted before.
    command = ("replay", west.folder, "--addr", at(north))
    assert "may have changed" in run(*command)[1]
    assert run(*command, "--overwrite", 1)[0] == 0
    assert north.call("GET", "void") == b"1"


def test_the_file_of_a_lost_node_omits_what_the_group_has(region):
    east, west = region("east"), region("west", nodes=3)
    group(east, west)
    _, second, survivor = west.cluster.nodes
    eventually(lambda: states(survivor).get("east") == "connected", "the survivor has joined")
    survivor.kill()
    west.call("INCR", "of-west", timeout=60)
    east.call("INCR", "of-east")
    merge(east, west)
    east.terminate()
    west.call("SET", "only", 1)
    for node in (west, second):
        node.kill()
    start(east)
    order(east, "TAKEOVER", "west")
    assert run("recover", "--data-dir", survivor.folder, "--accept-loss", "--yes")[0] == 0
    survivor.launch()
    rejoin(survivor, east)
    east.call("INCRBY", "of-east", 100)
    west.launch()
    west.dies_with = 3
    west.process.wait(timeout=90)
    replay(west, east)
    assert east.call("MGET", "of-west", "of-east", "only") == [b"1", b"101", b"1"]
