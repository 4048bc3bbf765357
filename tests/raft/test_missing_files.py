"""Files that disappear under a running node, which still has them open (R193)."""

import shutil

import pytest
from cluster import eventually

KEYS = 150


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
    node = make_cluster(["segment-size=1mb", "log-keep-size=0", "scrub-rate=1gb", f"appendfsync={appendfsync}"]).add()
    node.wait_answers()
    with node.connect() as connection:
        for n in range(KEYS):
            assert connection.call("SET", f"k:{n}", "v" * 30_000) == "OK"
            if n == KEYS // 2:
                assert connection.call("SAVE") == "OK"
    eventually(lambda: not (node.folder / f"log/{1:020}.log").exists(), "the log is compacted")
    node.stop()
    damage(node.folder)
    node.cont()
    if damage is zero_everything:
        node.call("CONFIG", "SET", "scrub-interval", "1")
    assert node.call("SET", "after", "the damage") == "OK"
    eventually(lambda: ".log is missing or does not match its checksums; a new snapshot" in node.log(), "the log is replaced")
    node.kill()
    node.restart()
    assert (node.call("DBSIZE"), node.info("stats")["quorate_repairs"]) == (KEYS + 1, "0")
