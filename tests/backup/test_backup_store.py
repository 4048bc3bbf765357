"""A cluster that saves itself: to a store such as S3 or a folder, whoever dies, and whatever the store does."""

import os
import shutil
import subprocess
import time

import pytest
from support.backups import state_of
from support.cluster import binary, eventually, free_ports
from support.store import BUCKET, KEYS, Faulty, program, store

pytestmark = [
    pytest.mark.slow_elections,
    pytest.mark.skipif(program() is None, reason="no SeaweedFS (weed): tools/install-tools gets it with micromamba"),
]


# A pair of keys that `age-keygen` has made for this test.
PAIR = (
    "age1l3vckp3nxqyvxqvsx3zhk6cxrrnjdem2xq766l9w5rx7qrf6lgnqg3k7t5",
    "AGE-SECRET-KEY-15ZMM9KKJY3WJ3WQL2WK9N8L0WR8Q9DMR6KS8Z9H5GGDW56NFEH6S23G8AY",
)


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    with store(tmp_path_factory.mktemp("store") / "weed", free_ports()) as port:
        yield port


def quorate(*line, port, code=0):
    environment = {**os.environ, **KEYS, "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}"}
    done = subprocess.run([binary(), *map(str, line)], capture_output=True, text=True, timeout=120, env=environment)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout if code == 0 else done.stderr


def started(cluster, port, count=3):
    """Nodes whose environment has the keys of the store."""
    cluster.environment = {**KEYS, "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}"}
    return cluster.start(count)


def complete(cluster):
    """Up to when the backups are complete, by whoever makes them."""
    return max((node.status().get("backups-complete-ms") or 0 for node in cluster.running), default=0)


def wait_complete(cluster):
    now = time.time() * 1000
    eventually(lambda: complete(cluster) > now, "everything is saved", timeout=60)


def saved_state(cluster, node):
    """The state of a node, between the first backup and the end of the saved log. The cluster itself adds entries, too."""
    wait_complete(cluster)
    state = state_of(node)
    wait_complete(cluster)
    return state


def saver(cluster):
    return eventually(
        lambda: next((node for node in cluster.running if node.status()["backups-complete-ms"]), None), "one saves", timeout=60
    )


@pytest.mark.extended
def test_a_cluster_saves_itself_whoever_dies(make_cluster, s3, tmp_path):
    cluster = started(make_cluster(), s3)
    place = f"s3://{BUCKET}/whoever-dies"
    leader = cluster.leader()
    leader.call("CONFIG", "SET", "backup-to", place)
    with leader.connect() as connection:
        connection.pipeline([("SET", f"k:{n}", n) for n in range(1000)])
    wait_complete(cluster)
    first = saver(cluster)
    assert first is not leader, "a follower has more time for it"
    # Who saves dies, then who leads.
    first.kill()
    leader.call("SET", "then", 1)
    wait_complete(cluster)
    first.restart()
    leader.kill()
    node = cluster.leader(not_=leader)
    node.call("SET", "last", 2)
    moment, wanted = state_of(node)
    wait_complete(cluster)
    node.call("FLUSHALL")
    wait_complete(cluster)
    said = quorate("restore", place, *moment, port=s3)
    assert "whole: 1002 keys of 20" in said and wanted in said
    assert "whole: 0 keys" in quorate("restore", place, "--verify", port=s3)
    assert "keys 1002 -> 0" in quorate("restore", place, "--deletions", port=s3)
    into = ["--into", f"127.0.0.1:{node.port}", "--match", "k:1*"]
    assert "111 restored" in quorate("restore", place, *moment, *into, port=s3)

    # The new cluster does not write where the old one does.
    new = make_cluster().add(join=False)
    new.wait_answers()
    new.terminate()
    shutil.rmtree(new.folder)
    quorate("restore", place, "--data-dir", new.folder, port=s3)
    new.restart()
    assert new.call("CONFIG", "GET", "backup-to") == [b"backup-to", b""]


def test_only_who_has_the_key_restores(make_cluster, s3, tmp_path):
    cluster = started(make_cluster(), s3, 1)
    (node,) = cluster.nodes
    public, secret = PAIR
    node.call("CONFIG", "SET", "backup-encrypt-to", public, "backup-to", f"s3://{BUCKET}/sealed")
    node.call("SET", "k", "v")
    wait_complete(cluster)
    said = quorate("restore", f"s3://{BUCKET}/sealed", port=s3, code=1)
    assert "it is encrypted: give the file with its secret key (--identity)" in said
    keys = tmp_path / "keys.txt"
    keys.write_text(f"# public key: {public}\n{secret}\n")
    assert "whole: 1 keys" in quorate("restore", f"s3://{BUCKET}/sealed", "--identity", keys, port=s3)


def test_a_store_that_fails_hangs_or_forgets_loses_nothing(make_cluster, s3):
    cluster = make_cluster()
    port = next(cluster.ports)
    faulty = Faulty(port, s3)
    try:
        (node,) = started(cluster, port, 1).nodes
        place = f"s3://{BUCKET}/faulty"
        node.call("CONFIG", "SET", "backup-to", place)
        node.call("SET", "n", 0)
        wait_complete(cluster)
        for n, fault in enumerate(("fails", "hangs", "half")):
            faulty.fault = fault
            # Clients notice nothing.
            began = time.monotonic()
            assert node.call("SET", f"n:{n}", n) == "OK"
            assert time.monotonic() - began < 5
            if fault == "half":
                assert "its listing is incomplete" in quorate("restore", place, port=port, code=1)
            if fault == "fails":
                eventually(
                    lambda: any(b"nothing is saved to s3://" in w for w in node.status()["warnings"]), "it warns", timeout=90
                )
            faulty.ended.set()
            faulty.fault = ""
            moment, wanted = saved_state(cluster, node)
            faulty.ended.clear()
            assert wanted in quorate("restore", place, *moment, port=port)
        assert not any(b"saved" in warning for warning in node.status()["warnings"])
    finally:
        faulty.close()


def test_without_keys_or_room_it_says_so_and_serves_on(make_cluster, tmp_path):
    cluster = make_cluster().start(1)
    (node,) = cluster.nodes
    warns = lambda text: any(text in warning for warning in node.status()["warnings"])  # noqa: E731
    for place, why in (
        (f"s3://{BUCKET}/x", b"AWS_ACCESS_KEY_ID"),
        (tmp_path / "not-mounted", b"No such file"),
    ):
        node.call("CONFIG", "SET", "backup-to", place)
        eventually(lambda: warns(why), f"it says {why}")
        assert node.call("INCR", "n") > 0
    folder = tmp_path / "mounted"
    folder.mkdir()
    node.call("CONFIG", "SET", "backup-to", folder)
    wait_complete(cluster)
    assert not warns(b"saved") and list(folder.glob("*.quorate.zst"))
    node.call("CONFIG", "SET", "backup-to", "")
    eventually(lambda: node.status()["backups-complete-ms"] is None, "it has ended")


@pytest.mark.skipif(os.geteuid() != 0, reason="a disk that is full is mounted, which needs root")
def test_a_full_disk_keeps_what_it_has_and_is_gone_on_with(make_cluster, tmp_path):
    place = tmp_path / "disk"
    place.mkdir()
    mount = lambda *options: subprocess.run(["mount", *options, place], check=True)  # noqa: E731
    mount("-t", "tmpfs", "-o", "size=512k", "tmpfs")
    try:
        cluster = make_cluster().start(1)
        (node,) = cluster.nodes
        node.call("CONFIG", "SET", "backup-to", place)
        node.call("SET", "first", 1)
        moment, wanted = saved_state(cluster, node)
        node.call("SET", "large", os.urandom(2 << 20))
        eventually(lambda: any(b"No space left" in warning for warning in node.status()["warnings"]), "it warns", timeout=60)
        assert node.call("INCR", "n") == 1
        assert wanted in quorate("restore", place, *moment, port=0)
        mount("-o", "remount,size=64m")
        moment, wanted = saved_state(cluster, node)
        assert wanted in quorate("restore", place, *moment, port=0)
    finally:
        subprocess.run(["umount", "--lazy", place], check=False)
