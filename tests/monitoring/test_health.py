"""What a node says of itself and of others is what a client would meet (R108)."""

import json
import re
import shutil
import socket
import subprocess

import pytest
from support.cluster import binary, eventually
from support.endpoints import http, is_ready
from support.resp_client import ErrorReply

SMALL = "segment-size=1mb"  # nodes start sooner


@pytest.fixture
def cluster(make_cluster):
    """Three nodes, three voters."""
    return make_cluster(settings=[SMALL]).start(3)


def metrics(node):
    return {name: float(value) for name, value in re.findall(r"^quorate_(\w+) (\S+)$", http(node, "/metrics")[1], re.M)}


def tool(node):
    """Exit code and report of `quorate status`."""
    command = [binary(), "status", "--json", "--addr", f"{node.host}:{node.port}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30)
    return done.returncode, json.loads(done.stdout)


def test_everybody_says_the_same_of_a_dead_voter_and_a_majority_that_is_gone_is_not_ready(cluster):
    leader = cluster.leader()
    dead, last = cluster.others(leader)
    eventually(lambda: all(is_ready(node) for node in cluster.nodes), "all are ready")
    assert metrics(leader)["failures_to_spare"] == 1
    leader.call("SET", "key", "value")
    dead.kill()

    eventually(lambda: metrics(leader)["members_unreachable"] == 1, "the leader misses a member")
    leader = cluster.leader()
    info = leader.info("replication")
    lines = [line for name, line in info.items() if name.startswith("slave")]
    assert {line.split(",")[1]: line.split(",")[2] for line in lines} == {
        f"port={dead.port}": "state=unknown",
        f"port={last.port if leader is not last else cluster.others(leader, dead)[0].port}": "state=online",
    }
    assert (info["connected_slaves"], info["quorate_failures_to_spare"]) == ("1", "0")
    assert "the next failure stops" in info["quorate_warning0"]
    rows = leader.call("CLUSTER", "NODES").decode().splitlines()
    row = next(row for row in rows if f":{dead.port}@" in row)
    assert "fail?" in row and "disconnected" in row
    assert not any(f":{dead.port}@" in row and "fail" not in row for row in rows)
    assert dead.port not in [node[1] for node in leader.call("CLUSTER", "SLOTS")[0][2:]]
    status = json.loads(http(leader, "/status")[1])
    assert {row["id"]: row["reachable"] for row in status["members"]}[dead.number] is False
    assert status["warnings"] == [info["quorate_warning0"]]
    code, report = tool(leader)
    assert code == 0 and {row["id"]: row["state"] for row in report["nodes"]}[dead.number] == "unreachable"
    assert any("the next failure stops" in warning for warning in report["warnings"])

    follower = next(node for node in cluster.nodes if node not in (dead, leader))
    follower.kill()
    eventually(lambda: not is_ready(leader), "who is left is not ready")
    assert http(leader, "/health/live")[0] == 200
    assert (metrics(leader)["ready"], metrics(leader)["has_leader"]) == (0, 0)
    assert tool(leader)[0] == 1
    # READONLY goes by the first shard, and another one may be the first to fall silent.
    eventually(lambda: "no read could be answered for" in http(leader, "/health/ready")[1], "the first shard is silent")
    with leader.connect() as client:
        client.call("READONLY")
        assert client.call("GET", "key") == b"value", "what is left can be read"
    follower.restart()
    eventually(lambda: is_ready(leader), "ready again")


def test_a_removed_node_ends_and_says_how_to_come_back(cluster):
    leader = cluster.leader()
    removed = cluster.others(leader)[0]
    removed.dies_with = 3

    def is_gone():
        leader = cluster.leader(among=cluster.others(removed))
        if removed.number in leader.members():
            leader.call("QUORATE", "NODE", "REMOVE", removed.number)
        return removed.number not in leader.members()

    eventually(is_gone, "it is removed")
    assert removed.process.wait(30) == 3
    assert "was removed from the cluster" in removed.log() and "--join" in removed.log()
    # Started again, it learns it from the others.
    removed.launch().dies_with = 3
    assert removed.process.wait(30) == 3
    assert " ERROR " not in removed.log()


def test_a_node_of_another_cluster_is_not_taken_for_the_member_whose_address_it_has(cluster, make_cluster):
    dead, living, _ = cluster.nodes
    dead.kill()
    other = make_cluster(settings=[SMALL])
    other.ports = iter([dead.port])
    other.start(1)
    assert other.nodes[0].status()["id"] == dead.number
    row = tool(living)[1]["nodes"][0]
    assert (row["id"], row["state"]) == (dead.number, "unreachable") and "another cluster" in row["error"], row
    checked = subprocess.run([binary(), "check", "--addr", f"{living.host}:{living.port}"], capture_output=True, text=True, timeout=30)
    assert checked.returncode == 1 and "a node of another cluster answers" in checked.stdout, checked


def test_a_planned_stop_is_told_before_the_port_closes(make_cluster):
    cluster = make_cluster(settings=[SMALL, "shutdown-drain=3600"]).start(3)
    leader = cluster.leader()
    eventually(lambda: is_ready(leader), "ready")
    client = leader.connect()
    said = {node: len(node.log()) for node in cluster.nodes}
    leader.begin_terminate()
    eventually(lambda: not is_ready(leader), "not ready any more")
    assert "stopping" in http(leader, "/health/ready")[1]
    for connection in (client, leader.connect()):
        assert connection.call("INCR", "served") >= 1
    assert leader.alive
    leader.process.terminate()  # the second signal ends the wait, not the process
    leader.finish_terminate()
    assert cluster.leader().call("GET", "served") == b"2"
    assert not [line for node in cluster.nodes for line in node.log()[said[node] :].splitlines() if " ERROR " in line]


def test_a_node_that_waits_for_others_lives_and_is_not_ready(make_cluster):
    cluster = make_cluster(settings=[SMALL]).start(1)
    first = cluster.nodes[0]
    first.stop()
    joining = cluster.add()
    eventually(lambda: http(joining, "/health/live")[0] == 200, "it lives")
    assert http(joining, "/health/ready") == (503, "not ready: the node is starting\n")
    assert metrics(joining)["ready"] == 0
    first.cont()
    eventually(lambda: is_ready(joining), "it has joined")


def refuses_writes(node):
    try:
        return node.call("SET", "other", "value") is None
    except ErrorReply as error:
        return str(error).startswith("MISCONF")


def test_short_of_room_on_its_disk_a_cluster_serves_reads_and_goes_on_by_itself(cluster):
    first = cluster.leader()
    second, third = cluster.others(first)
    first.call("SET", "key", "value")
    free = shutil.disk_usage(cluster.folder).free

    # One disk: somebody else leads, and all goes on.
    first.call("CONFIG", "SET", "disk-free-min", 2 * free)
    eventually(lambda: cluster.leader() is not first, "a node with room leads")
    first.call("SET", "key", "newer")
    assert any("disk of node" in warning for warning in json.loads(http(first, "/status")[1])["warnings"])

    # A majority of them.
    second.call("CONFIG", "SET", "disk-free-min", 2 * free)
    for node in cluster.nodes:
        eventually(lambda: refuses_writes(node), f"{node} refuses writes")
        assert node.call("GET", "key") == b"newer" and is_ready(node)
        assert metrics(node)["writes_refused"] == 1
    for node in (first, second):
        node.call("CONFIG", "SET", "disk-free-min", 1)
    for node in cluster.nodes:
        eventually(lambda: node.call("SET", "key", "newest"), f"{node} takes writes again")

    # So little on one that its log must not grow: it falls behind, lives, and catches up.
    behind = cluster.others(cluster.leader())[0]
    behind.call("CONFIG", "SET", "disk-free-min", 1000 * free)
    eventually(lambda: cluster.leader().call("INCR", "n") and not is_ready(behind), "it is behind, and says so")
    with behind.connect() as client:
        client.call("READONLY")
        assert client.call("GET", "key") == b"newest"
    behind.call("CONFIG", "SET", "disk-free-min", 1)
    eventually(lambda: is_ready(behind), "it has caught up")


def test_clients_leave_the_log_the_files_that_it_needs(make_cluster, tmp_path):
    program = tmp_path / "limited"
    program.write_text(f'#!/bin/sh\nulimit -n 256\nexec "{binary()}" "$@"\n')
    program.chmod(0o700)
    cluster = make_cluster(settings=[SMALL])
    cluster.program = str(program)
    node = cluster.start(1).nodes[0]
    assert node.info("clients")["maxclients"] == "128"
    client = node.connect()
    crowd = [socket.create_connection(node.address, 5) for _ in range(300)]
    for _ in range(30):
        assert client.call("SET", "key", b"x" * 100_000)
    assert len(crowd) == 300 and node.alive
