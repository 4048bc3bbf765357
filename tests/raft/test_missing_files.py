"""Files that disappear under a running node, which still has them open (R193)."""

import shutil
import subprocess

import pytest
from support.cluster import PATIENCE, binary, eventually
from support.compacted_log import KEYS, SETTINGS, fill
from support.shards import groups, wait_groups


def wait_replaced(node, name):
    eventually(lambda: f"{name} is missing or does not match its checksums; a new snapshot" in node.log(), f"{node} replaces {name}")


def delete_segments(folder):
    for path in folder.glob("log/*.log"):
        path.unlink()


def zero_everything(folder):
    for path in [folder / "identity", *folder.glob("log/*"), *folder.rglob("*.snap")]:
        with path.open("r+b") as file:
            file.write(bytes(path.stat().st_size))


def delete_directories(folder):
    (folder / "identity").unlink()
    shutil.rmtree(folder / "log")
    shutil.rmtree(folder / "snapshots")


@pytest.mark.parametrize(("damage", "appendfsync"), [
    (delete_directories, "everysec"),
    pytest.param(delete_segments, "always", marks=pytest.mark.extended),
    pytest.param(zero_everything, "always", marks=pytest.mark.extended),
])
def test_a_single_node_writes_its_files_again_from_memory(make_cluster, damage, appendfsync):
    node = make_cluster([*SETTINGS, f"appendfsync={appendfsync}"]).add()
    node.wait_answers()
    fill(node)
    node.stop()
    damage(node.folder)
    node.cont()
    if damage is zero_everything:
        node.call("CONFIG", "SET", "scrub-interval", "1")
    assert node.call("SET", "after", "the damage") == "OK"
    wait_replaced(node, ".log")
    node.kill()
    node.restart()
    assert (node.call("DBSIZE"), node.info("stats")["quorate_repairs"]) == (KEYS + 1, "0")


@pytest.mark.extended
def test_a_leader_without_its_files_still_brings_a_follower_up_to_date(make_cluster):
    cluster = make_cluster(SETTINGS).start(3)
    leader = cluster.leader()
    behind = cluster.others(leader)[0]
    behind.kill()
    fill(leader)
    delete_directories(leader.folder)
    behind.restart()
    wait_replaced(leader, ".log")
    cluster.wait_caught_up()
    cluster.assert_digests_equal()


@pytest.mark.extended
def test_a_witness_writes_its_files_again(make_cluster):
    cluster = make_cluster(SETTINGS)
    for args in ([], [], ["--role", "witness"]):
        node = cluster.add(*args)
        eventually(node.status, f"{node} runs")
    cluster.wait_voters(3)
    fill(cluster.leader())
    delete_directories(node.folder)
    wait_replaced(node, ".log")
    node.kill()
    node.launch()
    cluster.leader().kill()
    eventually(lambda: cluster.leader().call("DBSIZE") == KEYS, "the witness votes")


@pytest.mark.extended
def test_a_non_hosting_node_writes_its_snapshot_again(make_cluster):
    cluster = make_cluster(["shards=2", "shard-placement=spread", "shard-groups=2"]).start(6)
    # Until the replicas have stopped moving, a leader's snapshot could replace the file first.
    wait_groups(cluster.nodes[0], 2)
    node = next(node for node in cluster.nodes if node.number not in groups(cluster.nodes[0])[1])

    def has_dropped_the_data():
        changes = [line for line in node.log().splitlines() if "non_hosting: this node" in line and line.endswith("shard=1")]
        return changes and "does not host" in changes[-1]

    eventually(has_dropped_the_data, "the node does not host log 1")
    path = max(node.folder.glob("shards/1/snapshots/*.snap"))
    path.unlink()
    wait_replaced(node, path)
    assert list(path.parent.glob("*.snap"))


def test_a_single_node_without_its_tail_starts_only_after_recover(make_cluster):
    node = make_cluster(SETTINGS).start(1).nodes[0]
    for value in ("<kept>", "<lost>"):
        node.call("SET", "k", value)
    node.kill()
    (path,) = node.folder.glob("log/*.log")
    path.write_bytes(path.read_bytes().partition(b"<lost>")[0])
    node.launch()
    assert node.process.wait(PATIENCE) != 0
    assert f"the log is damaged: {path}" in node.log()
    restored = subprocess.run([binary(), "restore", node.folder], check=True, capture_output=True, text=True)
    assert restored.stdout.startswith("damaged: 1 keys")
    assert str(path) in restored.stderr
    subprocess.run([binary(), "recover", "--data-dir", node.folder, "--accept-loss", "--node-id", "1"], check=True)
    node.restart()
    assert node.call("GET", "k") == b"<kept>"
