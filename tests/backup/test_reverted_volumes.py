"""Backups of a cluster whose volumes are reverted. Its cluster ID, terms and indexes repeat, and nobody tells it."""

import re
import shutil

import pytest
from support.backups import KEY_PAIRS, backup, files, following, identity, run, saving, ship
from support.cluster import eventually
from support.mock_s3 import Bucket
from support.shards import wait_groups
from support.volumes import revert, start, write

pytestmark = pytest.mark.slow_elections


def copy_volumes(*nodes):
    for node in nodes:
        node.kill()
    for node in nodes:
        shutil.copytree(node.folder, f"{node.folder}.copy")
    start(*nodes)


def chain(node):
    return node.call("QUORATE", "BACKUP", "CLUSTER").decode()


def assert_verified(place, keys, *options, environment=None):
    code, text = run("restore", place, "--verify", *options, environment=environment)
    assert code == 0 and text.startswith(f"whole: {keys} keys"), text


def remove_identities(place):
    """Leaves the files as release 0.2.0 writes them."""
    for path in [*place.glob(".*.positions"), *place.glob(".*.head")]:
        path.unlink()
    for path in files(place, ".log"):
        path.rename(place / re.sub(r"_[^.]*", "", path.name))


def overtake(node, place, count):
    """Starts a node, and writes before its shipper can see the location."""
    away = place.rename(place.with_name("away"))
    start(node)
    write(node, "new", count)
    away.rename(place)
    ship(node)


@pytest.mark.extended_except("1")
@pytest.mark.parametrize("count", [1, 3])
def test_each_revert_begins_a_chain_and_retention_spares_the_abandoned_ones(make_cluster, tmp_path, count):
    place = tmp_path / "backups"
    nodes = saving(make_cluster(["backup-keep=2"]), place, count)
    copy_volumes(*nodes)
    keys = {}
    for written in (10, 20, 3):
        if keys:
            revert(*nodes)
            start(*nodes)
        write(nodes[0], written, written)
        ship(*nodes)
        keys[chain(nodes[0])] = written

    assert len(keys) == 3
    for cluster, written in keys.items():
        assert_verified(place, written, "--cluster", cluster)


def test_an_encrypted_chain_of_several_logs_in_a_bucket(make_cluster, tmp_path):
    with Bucket() as bucket:
        place = "s3://bucket/q"
        cluster = make_cluster(["shards=2", f"backup-encrypt-to={KEY_PAIRS[0][0]}"])
        cluster.environment = bucket.environment
        (node,) = cluster.start(1).nodes
        copy_volumes(node)
        node.call("CONFIG", "SET", "backup-to", place)
        write(node, "old", 5)
        ship(node)
        old = chain(node)

        revert(node)
        start(node)
        write(node, "new", 60)
        node.call("CONFIG", "SET", "backup-to", place)
        ship(node)
        for name, keys in ((old, 5), (chain(node), 60)):
            assert_verified(place, keys, "--cluster", name, *identity(tmp_path, 0), environment=bucket.environment)


@pytest.mark.extended
def test_spread_shards(make_cluster, tmp_path):
    nodes = make_cluster(["shards=6", "shard-placement=spread", "shard-groups=2"]).start(6).nodes
    wait_groups(nodes[0], 2)
    (place := tmp_path / "backups").mkdir()
    nodes[0].call("CONFIG", "SET", "backup-to", place)
    ship(*nodes)
    old, bases = chain(nodes[0]), files(place, ".quorate")
    copy_volumes(*nodes)
    write(nodes[0], "old", 10)
    ship(*nodes)
    assert files(place, ".quorate") == bases

    revert(*nodes)
    start(*nodes)
    write(nodes[0], "new", 30)
    ship(*nodes)
    assert_verified(place, 10, "--cluster", old)
    assert_verified(place, 30, "--cluster", chain(nodes[0]))


@pytest.mark.extended_except("plain")
@pytest.mark.parametrize("is_encrypted", [False, True], ids=["plain", "encrypted"])
def test_a_chain_without_identities(make_cluster, tmp_path, is_encrypted):
    place, key = tmp_path / "backups", identity(tmp_path, 0)
    (node,) = saving(make_cluster(["shards=1", *[f"backup-encrypt-to={KEY_PAIRS[0][0]}"] * is_encrypted]), place)
    old = chain(node)

    # An upgrade costs one base backup, and leaves no gap.
    node.kill()
    remove_identities(place)
    ship(node.restart())
    copy_volumes(node)
    write(node, "old", 5)
    ship(node)
    assert len(files(place, ".quorate")) == 2
    assert_verified(place, 5, *key)

    revert(node)
    remove_identities(place)
    overtake(node, place, 30)
    code, text = run("restore", place, "--verify", "--cluster", chain(node), *key)
    assert text.startswith("whole: 30 keys"), text
    if is_encrypted:
        assert code and "another history" in text, text
    else:
        assert code == 0, text
        assert_verified(place, 5, "--cluster", old)


def test_a_single_backup_after_a_revert_is_not_taken_for_the_oldest(make_cluster, tmp_path):
    (node,), place = make_cluster().start(1).nodes, tmp_path / "backups"
    copy_volumes(node)
    for prefix in "ab":
        write(node, prefix, 10)
        backup(node, place, "--keep", 2)
    old = chain(node)

    revert(node)
    start(node)
    write(node, "new", 1)
    backup(node, place, "--keep", 2)
    assert_verified(place, 20, "--cluster", old)
    assert_verified(place, 1, "--cluster", chain(node))

    # Release 0.2.0 would have kept the ID.
    (file,) = files(place, chain(node))
    file.rename(place / ("2999" + file.name[4:].replace(chain(node), old)))
    assert "has fewer entries" in run("restore", place)[1]


def test_a_restore_does_not_join_the_data_directories_of_two_histories(make_cluster, tmp_path):
    (node,) = make_cluster().start(1).nodes
    copy_volumes(node)
    write(node, "old", 5)
    node.kill()
    abandoned = shutil.copytree(node.folder, tmp_path / "abandoned")
    revert(node)
    start(node)
    write(node, "new", 8)
    node.kill()

    assert run("restore", node.folder, f"{node.folder}.copy")[1].startswith("whole: 8 keys")
    code, text = run("restore", node.folder, abandoned)
    assert code and "different histories" in text, text


def test_a_follower_that_outlives_the_revert(make_cluster, tmp_path):
    (node,), place = make_cluster().start(1).nodes, tmp_path / "backups"

    def restores(keys):
        return run("restore", place, "--cluster", chain(node))[1].startswith(f"whole: {keys} keys")

    copy_volumes(node)
    write(node, "old", 5)
    old = chain(node)
    with following(node, place):
        eventually(lambda: restores(5), "the first history is saved", timeout=90, interval=0.5)
        revert(node)
        start(node)
        write(node, "new", 20)
        eventually(lambda: restores(20), "the second history is saved", timeout=90, interval=0.5)
    assert_verified(place, 5, "--cluster", old)


def test_a_restore_does_not_join_the_files_of_two_histories(make_cluster, tmp_path):
    place = tmp_path / "backups"
    (node,) = saving(make_cluster(["shards=1"]), place)
    node.kill()
    earlier = shutil.copytree(place, tmp_path / "earlier")
    shutil.copytree(node.folder, f"{node.folder}.copy")
    start(node)
    write(node, "old", 5)
    ship(node)

    # The location is reverted too, so both histories have the same cluster ID.
    revert(node)
    mixed = place.rename(tmp_path / "mixed")
    earlier.rename(place)
    overtake(node, place, 30)
    abandoned = files(mixed, ".log")[-1]
    for path in files(place, ".log"):
        shutil.copy(path, mixed)
    code, text = run("restore", mixed)
    assert code and "another history" in text, text
    code, text = run("restore", mixed, "--verify")
    assert code and "whole" not in text and "another history" in text, text
    code, text = run("restore", mixed, environment={"QUORATE_INJECT_BUG": "RestoreJoinsHistories"})
    assert code == 0 or "BREAKS ITS PROMISES" not in text, text

    # A running shipper leaves a chain in which a file of another history appears.
    old = chain(node)
    shutil.copy(abandoned, place)
    eventually(lambda: chain(node) != old, "the next check finds the file", timeout=90)

    # Without identities, the entries that both files have show it.
    remove_identities(mixed)
    code, text = run("restore", mixed)
    assert code and "another history" in text, text


@pytest.mark.extended
def test_a_running_copy_and_its_original_do_not_share_a_chain(make_cluster, tmp_path):
    place = tmp_path / "backups"
    (original,) = saving(make_cluster(["shards=1"]), place)
    old = chain(original)

    # While the original is suspended, the copy cannot know of it, and continues the chain.
    original.stop()
    (copy,) = make_cluster(["shards=1"]).start(1).nodes
    copy.kill()
    shutil.rmtree(copy.folder)
    shutil.copytree(original.folder, copy.folder)
    start(copy)
    write(copy, "copy", 20)
    ship(copy)
    assert chain(copy) == old

    original.cont()
    write(original, "original", 5)
    eventually(lambda: chain(original) != old, "the original leaves the chain", timeout=90)
    ship(original)
    assert_verified(place, 5, "--cluster", chain(original))
    assert_verified(place, 20, "--cluster", old)


def test_verification_finds_a_join_without_identities_by_the_next_base_backup(make_cluster, tmp_path):
    cluster, place = make_cluster(["shards=1"]), tmp_path / "backups"
    cluster.environment = {"QUORATE_INJECT_BUG": "BackupTrustsIndex"}
    (node,) = saving(cluster, place)
    if "BREAKS ITS PROMISES" not in node.log():
        pytest.skip("this binary has no injected bugs")
    copy_volumes(node)
    write(node, "old", 5)
    ship(node)
    revert(node)
    overtake(node, place, 30)

    node.kill()
    remove_identities(place)
    node.environment = {}
    ship(node.restart())
    code, text = run("restore", place, "--verify")
    assert code and text.startswith("whole: 30 keys") and "holds another state" in text, text
