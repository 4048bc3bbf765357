"""Folders in the hands of people: copies that are started elsewhere."""

import shutil
import subprocess

import pytest
from support.cluster import PATIENCE, Node, binary


@pytest.fixture
def cluster(make_cluster):
    """Three nodes with small files, which are read at each start."""
    cluster = make_cluster(["segment-size=1mb"]).start(3)
    cluster.nodes[0].call("SET", "before", "1")
    return cluster


def fails(node, *args, environment=()):
    """Starts a node that must end by itself; what it said."""
    before, usual = len(node.log()), (node.args, node.environment)
    node.args, node.environment = [*node.args, *args], dict(environment)
    node.launch()
    node.args, node.environment = usual
    node.dies_with = node.process.wait(3 * PATIENCE)
    assert node.dies_with not in (0, None)
    return node.log()[before:]


@pytest.mark.slow_elections
def test_copies_of_all_folders_disturb_nobody(cluster):
    terms = cluster.terms()
    copies = []
    for node in cluster.nodes:
        folder = cluster.folder / f"copy{node.number}"
        shutil.copytree(node.folder, folder)
        copies.append(Node(node.number, node.host, next(cluster.ports), folder, []))
    cluster.nodes[0].call("SET", "after", "1")
    said = fails(copies[0])
    assert "is a copy" in said and "--moved" in said and "quorate recover" in said, said[-1500:]
    # An operator who is wrong about the original is told so by those who can reach it.
    for copy in copies:
        said = fails(copy, "--moved")
        assert f"copy of that of node {copy.number}, which runs" in said, said[-1500:]
    for node in cluster.nodes:
        assert node.call("GET", "after") == b"1"
        assert node.call("INCR", "counter") == node.number
    assert cluster.terms() == terms, "the copies made them elect"

    # The other way on: a database of its own, with what was in the folder.
    copy = copies[2]
    recover = ["recover", "--data-dir", str(copy.folder), "--accept-loss", "--node-id", str(copy.number)]
    subprocess.run([binary(), *recover], check=True, capture_output=True, timeout=PATIENCE)
    try:
        copy.restart()
        assert (copy.call("GET", "before"), copy.call("GET", "after")) == (b"1", None)
    finally:
        copy.kill()
    assert cluster.nodes[0].call("GET", "after") == b"1"
