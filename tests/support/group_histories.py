"""An active-active region whose volume returns to an older copy."""

import shutil

from support.active_regions import group, order, states
from support.backups import run, warnings
from support.cluster import Node, eventually
from support.endpoints import is_ready
from support.group_runbooks import assert_connected, at, rejoin


def start(*nodes: Node) -> None:
    for node in nodes:
        node.launch().wait_answers()


def copy_volume(node: Node) -> None:
    node.terminate()
    shutil.copytree(node.folder, f"{node.folder}.copy")
    start(node)


def roll_back(node: Node) -> None:
    """Leaves the node stopped."""
    node.kill()
    shutil.rmtree(node.folder)
    shutil.move(f"{node.folder}.copy", node.folder)


def confirm(node: Node, *write: object) -> None:
    node.call(*write)
    assert node.call("QUORATE", "REGION", "WAIT", 1, 60_000, timeout=70) == 1


def assert_both_histories_survive(east: Node, west: Node, north: Node) -> None:
    group(east, west, north)
    north.kill()
    copy_volume(west)
    confirm(west, "SET", "old", 1)
    east.kill()
    roll_back(west)
    start(west, north)
    confirm(west, "SET", "new", 1)
    west.kill()
    start(east)
    eventually(lambda: states(east)["north"] == "diverged" and "another history of region west" in warnings(east), "east reports it")
    order(east, "TAKEOVER", "west", "north", "FORCE")
    eventually(lambda: not is_ready(north), "north learns of it")
    rejoin(north, east)
    (file,) = north.folder.glob("lost-writes-*-of-west.resp")
    assert run("replay", file, "--addr", at(east))[0] == 0
    assert_connected(east, north)
    assert north.call("MGET", "old", "new") == [b"1", b"1"]
