"""A node writes only to the data directory that it has locked. Renames stand for mounts: open files stay, and paths lead elsewhere."""

import os
import shutil
import subprocess

import pytest
from support.cluster import PATIENCE, binary, eventually

pytestmark = pytest.mark.extended


def contents(folder):
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def assert_exits(node, code, text):
    node.dies_with = code
    node.cont()
    assert node.process.wait(PATIENCE) == code and text in node.log()


@pytest.mark.parametrize("is_restarted", [True, False])
def test_a_disk_that_is_mounted_under_a_running_node_stays_unchanged(make_cluster, tmp_path, is_restarted):
    (node,) = make_cluster(["segment-size=1mb"]).start(1).nodes
    node.call("SET", "real", 1)
    node.terminate()
    disk = node.folder.rename(tmp_path / "disk")
    before = contents(disk)
    node.restart()
    node.call("SET", "stray", 1)

    node.stop()
    node.folder.rename(tmp_path / "mount-point")
    disk.rename(node.folder)
    if is_restarted:
        node.begin_terminate()
    assert_exits(node, 3, f"{node.folder} is no longer the data directory")
    assert contents(node.folder) == before

    node.restart()
    assert node.call("KEYS", "*") == [b"real"]


@pytest.mark.parametrize("leaves_mount_point", [True, False])
def test_a_node_exits_when_its_disk_is_detached(make_cluster, tmp_path, leaves_mount_point):
    (node,) = make_cluster().start(1).nodes
    node.call("SET", "k", "v")
    node.stop()
    disk = node.folder.rename(tmp_path / "disk")
    if leaves_mount_point:
        node.folder.mkdir()
    assert_exits(node, 3, "is no longer the data directory")
    assert not list(node.folder.glob("*"))

    disk.rename(node.folder)
    node.restart()
    assert node.call("GET", "k") == b"v"


@pytest.mark.skipif(os.geteuid() != 0, reason="mounts a directory, which needs root")
@pytest.mark.parametrize("name", ["log", "snapshots"])
@pytest.mark.parametrize("is_detached", [False, True])
def test_a_node_exits_when_the_mount_of_a_subdirectory_changes(make_cluster, tmp_path, name, is_detached):
    (node,) = make_cluster().start(1).nodes
    node.call("SET", "k", "v")
    node.terminate()
    place, disk = node.folder / name, tmp_path / "disk"
    shutil.copytree(place, disk)
    mount, detach = ["mount", "--bind", disk, place], ["umount", "--lazy", place]
    try:
        if is_detached:
            subprocess.run(mount, check=True)
        node.restart()
        assert node.call("SAVE") == "OK"
        node.stop()
        subprocess.run(detach if is_detached else mount, check=True)
        before = contents(place)
        assert_exits(node, 3, f"{place} is no longer")
        assert contents(place) == before

        subprocess.run(mount if is_detached else detach, check=True)
        node.restart()
        assert node.call("GET", "k") == b"v"
        node.terminate()
    finally:
        subprocess.run(detach, check=False)


@pytest.mark.parametrize("is_created_again", [False, True])
def test_a_single_node_writes_its_deleted_directory_again(make_cluster, is_created_again):
    (node,) = make_cluster().start(1).nodes
    node.call("SET", "k", "v")
    secret = (node.folder / "cluster-secret").read_bytes()
    node.stop()
    shutil.rmtree(node.folder)
    if is_created_again:
        node.folder.mkdir()
    node.cont()
    eventually(lambda: ".log is missing or does not match its checksums; a new snapshot" in node.log(), "the log is replaced")

    node.kill()
    (node.folder / "cluster-secret").write_bytes(secret)
    node.restart()
    assert node.call("GET", "k") == b"v"


def test_a_deleted_lock_file_admits_no_second_process(make_cluster):
    (node,) = make_cluster().start(1).nodes
    node.stop()
    (node.folder / "LOCK").unlink()
    second = subprocess.run([binary(), "recover", "--data-dir", node.folder], check=False, capture_output=True, text=True, timeout=PATIENCE)
    assert second.returncode != 0 and "is in use by another process" in second.stderr

    node.cont()
    eventually((node.folder / "LOCK").exists, "the node creates the file again, for earlier releases")
    assert node.call("SET", "k", "v") == "OK"


def test_a_second_process_leaves_the_markers_of_the_running_node(make_cluster):
    (node,) = make_cluster().start(1).nodes
    (node.folder / "leave").touch()
    line = [binary(), "server", "--data-dir", node.folder, "--listen", f"127.0.0.2:{node.port}"]
    second = subprocess.run(line, check=False, capture_output=True, text=True, timeout=PATIENCE)
    assert second.returncode != 0 and "is in use by process" in second.stderr
    (node.folder / "leave").unlink()


def test_a_node_exits_when_another_process_has_replaced_its_identity(make_cluster, tmp_path):
    (node,) = make_cluster().start(1).nodes
    node.terminate()
    other = tmp_path / "identity"
    shutil.copy(node.folder / "identity", other)
    node.restart()
    node.stop()
    other.rename(node.folder / "identity")
    assert_exits(node, 1, "another process has replaced")
