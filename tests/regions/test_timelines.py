"""Every fork of the history fences the old members, starts a backup chain and raises the fencing tokens (R194, R195, R197)."""

import shutil
import time

import pytest
from support.backups import run, ship
from support.cluster import eventually
from support.two_regions import order, start_regions

pytestmark = pytest.mark.slow_elections
EXIT_REMOVED = 3


def lock(node, name):
    return eventually(lambda: node.call("LOCK", name, 100), f"{node} grants a lock", timeout=60)


def assert_superseded(*nodes):
    for node in nodes:
        node.dies_with = EXIT_REMOVED
        assert node.process.wait(60) == EXIT_REMOVED and "continued without it" in node.log()


def test_a_forced_recovery_fences_the_lost_nodes_and_starts_a_backup_chain(make_cluster, tmp_path):
    (tmp_path / "backups").mkdir()
    cluster = make_cluster([f"backup-to={tmp_path}/backups", "shard-logs=shared"]).start(3)
    survivor, *lost = cluster.nodes
    survivor.call("SET", "kept", 1)
    survivor.terminate()
    token = lock(lost[0], "before")
    for _ in range(50):
        lost[0].call("INCR", "abandoned")
    ship(*lost)
    for node in lost:
        node.kill()

    survivor.launch()
    eventually(lambda: survivor.call("QUORATE", "RECOVER", "ACCEPT-LOSS", 2, 3, timeout=90) is not None, "the recovery succeeds", timeout=90)
    assert lock(survivor, "after") > token + 10**12
    survivor.call("SET", "new", 1)
    ship(survivor)
    chain, restored = survivor.call("QUORATE", "BACKUP", "CLUSTER").decode(), make_cluster()
    assert run("restore", tmp_path / "backups", "--cluster", chain, "--data-dir", restored.folder / "node1")[0] == 0
    restored.add(join=False).wait_answers()
    assert restored.nodes[0].call("MGET", "kept", "abandoned", "new") == [b"1", None, b"1"]
    assert lock(restored.nodes[0], "restored") > lock(survivor, "beside the restored cluster")

    assert_superseded(*[node.launch() for node in lost])
    assert max(file.read_bytes().count(b"abandoned") for node in lost for file in node.folder.glob("lost-writes-*.resp")) == 50
    survivor.kill()
    code, text = run("recover", "--data-dir", lost[0].folder, "--accept-loss", "--yes")
    assert code == 1 and "has fenced this node" in text, text
    assert_superseded(*[node.launch() for node in lost])


def test_the_last_of_two_takeovers_stands(make_cluster):
    (east,), (west,) = start_regions(make_cluster(), 1)
    east.kill()
    order(west, "TAKEOVER", "east")
    token = lock(west, "in west")
    west.call("SET", "order", "west")
    west.kill()
    east.restart()
    assert order(east, "TAKEOVER", "west") == "east is the primary region"
    assert lock(east, "in east") > token
    east.call("SET", "order", "east")
    west.restart()
    assert [node.call("GET", "order") for node in (east, west)] == [b"east", b"east"]
    assert b"west" in next(west.folder.glob("lost-writes-*.resp")).read_bytes()
    chain = east.call("QUORATE", "BACKUP", "CLUSTER")
    order(east, "TAKEOVER", "west")
    assert east.call("QUORATE", "BACKUP", "CLUSTER") == chain, "a standby that follows needs no further timeline"


def test_recover_and_restore_stop_a_serving_cluster_only_on_request(make_cluster, tmp_path):
    cluster = make_cluster().start(3)
    *others, node = cluster.nodes
    node.call("SET", "k", "v")
    node.terminate()
    lock(others[0], "a leader")
    copy = shutil.copytree(node.folder, tmp_path / "copy")
    code, text = run("recover", "--data-dir", node.folder, "--accept-loss", "--yes")
    assert code == 1 and "still serves" in text, text
    code, text = run("recover", "--data-dir", node.folder, "--accept-loss", "--yes", "--separate")
    assert code == 0 and "separate database" in text, text
    node.restart()
    eventually(lambda: "another cluster" in node.log(), "the old members have called")
    assert all(other.call("GET", "k") == b"v" for other in others)

    node.kill()
    shutil.rmtree(node.folder)
    code, text = run("restore", copy, "--data-dir", node.folder, "--replace", tmp_path / "missing")
    assert code == 1 and "cluster-secret" in text and not node.folder.exists(), text
    assert run("restore", copy, "--data-dir", node.folder, "--replace", cluster.secret_file())[0] == 0
    assert node.restart().call("GET", "k") == b"v"
    assert_superseded(*others)


def test_a_recovered_directory_gives_way_to_a_cluster_that_has_come_back(make_cluster):
    cluster = make_cluster().start(3)
    *others, node = cluster.nodes
    for each in cluster.nodes:
        each.kill()
    assert run("recover", "--data-dir", node.folder, "--accept-loss", "--yes")[0] == 0
    for other in others:
        other.launch()
    token = lock(others[0], "old")
    node.launch().dies_with = 1
    assert node.process.wait(60) == 1 and "has come back" in node.log()
    assert lock(others[1], "still old") > token
    assert run("recover", "--data-dir", node.folder, "--accept-loss", "--yes", "--replace")[0] == 0
    node.restart()
    assert_superseded(*others)


def rotate_secret(node, secret):
    rotations = node.log().count("the cluster secret was replaced")
    (node.folder / "new-secret").write_text(secret)
    (node.folder / "new-secret").rename(node.folder / "cluster-secret.next")
    eventually(lambda: node.log().count("also accepts the cluster secret") > rotations, "the next secret is read")
    (node.folder / "cluster-secret.next").rename(node.folder / "cluster-secret")
    eventually(lambda: node.log().count("the cluster secret was replaced") > rotations, "the old secret is retired")


def test_a_retired_secret_fences_lost_nodes_and_gives_them_no_power(make_cluster):
    cluster = make_cluster(["shard-logs=shared"]).start(3)
    survivor, lost, recovered = cluster.nodes
    lost.kill()
    recovered.kill()
    eventually(lambda: survivor.call("QUORATE", "RECOVER", "ACCEPT-LOSS", 2, 3, timeout=90) is not None, "the recovery succeeds", timeout=90)
    rotate_secret(survivor, "the second secret of this cluster")
    rotate_secret(survivor, "the third secret of this cluster")
    assert_superseded(lost.launch())

    assert run("recover", "--data-dir", recovered.folder, "--accept-loss", "--yes", "--replace")[0] == 0
    recovered.restart()
    eventually(lambda: "does not know the secret" in recovered.log(), "the survivor has called")
    rotate_secret(survivor, "the fourth secret of this cluster")
    assert survivor.call("SET", "k", "v") == "OK" and "later timeline, of which" not in survivor.log()


def test_a_separate_database_takes_backups_only_to_a_location_of_its_own(make_cluster, tmp_path):
    for location in ("original", "own"):
        (tmp_path / location).mkdir()
    (node,) = make_cluster([f"backup-to={tmp_path}/original"]).start(1).nodes
    ship(node)
    node.terminate()
    files = set((tmp_path / "original").rglob("*"))
    assert run("recover", "--data-dir", node.folder, "--accept-loss", "--yes", "--separate")[0] == 0
    assert node.restart().call("CONFIG", "GET", "backup-to")[1] == b""
    node.call("CONFIG", "SET", "backup-to", str(tmp_path / "own"))
    node.terminate()
    ship(node.restart())
    assert set((tmp_path / "original").rglob("*")) == files and run("restore", tmp_path / "own")[0] == 0


def test_a_later_recovery_of_the_old_cluster_stops_a_restored_one(make_cluster, tmp_path):
    cluster = make_cluster(["shard-logs=shared"]).start(3)
    restored, old, lost = cluster.nodes
    for node in (restored, old, lost):
        node.kill()
    source = restored.folder.rename(tmp_path / "source")
    assert run("restore", source, "--data-dir", restored.folder, "--replace", cluster.secret_file())[0] == 0
    restored.restart().kill()
    time.sleep(1)  # Forks are ordered by the second.
    old.launch()
    eventually(lambda: old.call("QUORATE", "RECOVER", "ACCEPT-LOSS", 1, 3, timeout=90) is not None, "the recovery succeeds", timeout=90)
    assert_superseded(restored.launch())
    assert old.call("SET", "k", "v") == "OK"
