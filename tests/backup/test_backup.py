"""`quorate backup` and `quorate restore`: a file that holds what was acknowledged, and a new cluster that begins with it."""

import contextlib
import gzip
import itertools
import json
import os
import re
import shutil
import threading
import time
from datetime import UTC, datetime

import pytest
from support.backups import backup, following, last_entry, now, read_on, state_of
from support.cluster import LOGS, eventually
from support.command_line import quorate
from support.resp_client import ErrorReply
from support.shards import grow


@pytest.fixture
def server(make_cluster):
    node = make_cluster().add(join=False)
    node.wait_answers()
    return node


def test_a_backup_of_a_follower_begins_a_new_cluster(cluster, server, tmp_path):
    leader = cluster.leader()
    follower = cluster.others(leader)[0]
    with leader.connect() as connection:
        connection.call("CONFIG", "SET", "notify-keyspace-events", "KEA")
        connection.pipeline([("SET", f"k:{n}", "ü" * (n % 700)) for n in range(3000)])
        connection.call("XADD", "stream", "1-1", "f", "v")
    # It waits for a job, and will never hear of one.
    with follower.connect() as waits:
        waits.send("BLPOP", "jobs", 0)
        file = backup(follower, tmp_path / "backups")
    assert leader.call("INCR", "later") == 1
    assert "whole: 3001 keys" in quorate("restore", file)

    # Old and new cluster run side by side, in one network, and have nothing to do with each other.
    node = server
    node.terminate()
    shutil.rmtree(node.folder)
    assert "the only one of the new cluster" in quorate("restore", file, "--data-dir", node.folder)
    node.restart()
    assert node.call("DBSIZE") == 3001 and node.call("EXISTS", "later") == 0
    assert node.call("GET", "k:699").decode() == "ü" * 699
    assert node.call("CONFIG", "GET", "notify-keyspace-events")[1] == b"AKE"
    assert node.call("XLEN", "stream") == 1
    node.call("RPUSH", "jobs", "new")
    assert node.call("LLEN", "jobs") == 1
    assert leader.call("INCR", "later") == 2


def test_keys_come_back_to_a_cluster_that_lacks_them(server, tmp_path):
    with server.connect() as connection:
        for n in range(2500):
            connection.send("SET", f"user:{n}", n)
        connection.send("SET", "other", "x")
        connection.send("SET", "user:session", "s", "EX", 1000)
        connection.send("SELECT", 3)
        connection.send("RPUSH", "user:list", "a", "b")
        assert [connection.receive() for _ in range(2504)][-1] == 2
    file = backup(server, tmp_path)
    server.call("FLUSHALL")
    server.call("SET", "user:7", "newer")
    into = ["--into", f"127.0.0.1:{server.port}"]
    said = quorate("restore", file, *into, "--match", "user:*")
    assert said == "2502 keys match: 2501 restored, 1 exist and were left, 0 have expired, 0 failed\n"
    assert server.call("DBSIZE") == 2501 and server.call("GET", "user:7") == b"newer"
    assert 900 < server.call("TTL", "user:session") <= 1000
    with server.connect() as connection:
        connection.call("SELECT", 3)
        assert connection.call("LRANGE", "user:list", 0, -1) == [b"a", b"b"]
    assert "the available history ends with entry" in quorate("restore", file, *into, "--match", "*", "--before", "999999:1", code=1)
    server.call("ACL", "SETUSER", "some", "on", ">pw", "+restore", "+select", "~user:1*")
    server.call("FLUSHALL")
    said = quorate("restore", file, *into, "--match", "user:?", "--user", "some", "--password", "pw", code=1)
    assert "9 keys were not restored. The first one: NOPERM" in said and server.call("DBSIZE") == 1


def test_a_copy_of_a_folder_undoes_a_flushall(server, tmp_path):
    with server.connect() as connection:
        connection.pipeline([("SET", f"k:{n}", n) for n in range(300)])
        # One entry of the log may hold all of these. Over several shards they are one transaction.
        if LOGS > 1:
            connection.call("SET", "last", 1)
        connection.pipeline([("SET", "last", 1), ("FLUSHALL",), ("SET", "k:1", "newer")])
    server.terminate()
    copy = tmp_path / "past"
    shutil.copytree(server.folder, copy)
    server.restart()
    past = json.loads(quorate("recover", "--data-dir", copy, "--deletions", "--json"))
    (loss,) = past["deletions"]
    into = ["--into", f"127.0.0.1:{server.port}", "--match", "*"]
    assert "data directory, or the data directory of a stopped node" in quorate("restore", server.folder, *into, code=1)
    said = quorate("restore", copy, *into, "--before", loss["point"])
    assert said.startswith("301 keys match: 300 restored, 1 exist and were left")
    assert server.call("MGET", "last", "k:1", "k:299") == [b"1", b"newer", b"299"]


def assert_same_state(folder, moment, said):
    assert said in quorate("restore", folder, *moment)


def test_any_second_comes_back_though_the_leader_dies(cluster, server, tmp_path):
    folder = tmp_path / "backups"
    leader = cluster.leader()
    with following(leader, folder):
        eventually(lambda: folder.exists() and last_entry(folder), "the first backup is there")
        with leader.connect() as connection:
            connection.pipeline([("SET", f"k:{n}", n) for n in range(1000)])
        cluster.wait_caught_up()
        # What it has fetched and not written is fetched again, from another node.
        leader.kill()
        node = cluster.leader(not_=leader)
        node.call("INCR", "after")
        wanted = state_of(node)
        time.sleep(0.01)
        moment = datetime.now(UTC)
        time.sleep(0.01)
        node.call("FLUSHALL")
        node.call("SET", "new", 1)
        end = node.digest()
        eventually(lambda: last_entry(folder) >= end[0], "the log is there")
    said = quorate("restore", folder, "--time", moment.strftime("%Y-%m-%d %H:%M:%S.%f")[:-3])
    assert f"whole: 1001 keys of {moment:%Y-%m-%d}" in said
    assert_same_state(folder, *wanted)
    assert f"whole: 1 keys of {moment:%Y-%m-%d}" in quorate("restore", folder)
    (line,) = [line for line in quorate("restore", folder, "--deletions").splitlines() if "FLUSHALL" in line]
    point = line.split()[0]
    assert "keys 1001 -> 0" in line
    server.terminate()
    shutil.rmtree(server.folder)
    assert "whole: 1001 keys" in quorate("restore", folder, "--before", point, "--data-dir", server.folder)
    server.restart()
    assert server.call("DBSIZE") == 1001 and server.call("INCR", "after") == 2

    # A file of the log is lost, another one damaged: nothing older is passed off as that moment.
    logs = [path for path in folder.glob("*.log.zst") if ".shard" not in path.name]
    logs.sort(key=lambda path: int(path.name.split(".")[2].split("-")[0]))
    content = bytearray(logs[-1].read_bytes())
    content[-3] ^= 1
    logs[-1].write_bytes(content)
    assert re.search("is damaged: .*[Tt]ake another copy of it", quorate("restore", folder, code=1))
    if len(logs) > 1:
        logs[0].unlink()
        assert "lacks the entries" in quorate("restore", folder, code=1)


@contextlib.contextmanager
def renaming(node, count):
    """So many keys get new names all the time. Half of a RENAME over shards is a key too few or too many."""
    ending, failed = threading.Event(), []

    def rename(numbers):
        with node.connect() as connection:
            try:
                for n in itertools.takewhile(lambda _: not ending.is_set(), itertools.count()):
                    for key in numbers:
                        connection.call("RENAME", f"{key}:{n}", f"{key}:{n + 1}")
            except (ErrorReply, OSError) as error:
                failed.append(error)

    node.call("MSET", *(word for key in range(count) for word in (f"{key}:0", key)))
    threads = [threading.Thread(target=rename, args=(range(n, count, 4),)) for n in range(4)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        ending.set()
        for thread in threads:
            thread.join()
    assert not failed


@pytest.mark.separate_logs
def test_shards_come_back_as_of_one_moment(make_cluster, tmp_path):
    node = make_cluster().add("--shards", "1", join=False)
    node.wait_answers()
    folder, moments = tmp_path / "backups", []
    with following(node, folder):
        with renaming(node, 40):
            eventually(lambda: list(folder.glob("*.log.zst")), "the log is followed")
            # Shards are born, and keys move, behind a backup that has only one.
            node.call("QUORATE", "SHARDS", 3)
            while node.status()["slots-to-move"] and len(moments) < 10:
                moments.append(now())
            grow(node, 4)
            once = ("ONCE", node.call("ONCE"), 1, "EVAL", "redis.call('DEL', KEYS[1]) return redis.call('TIME')", 1, "{a}")
            answer = node.call(*once)
            file = backup(node, folder)
            moments += [now() for _ in range(2)]
        node.call("MSET", *(word for n in range(20) for word in (f"{{a}}{n}", n)))
        node.call("DEL", *(f"{{a}}{n}" for n in range(20)))
        node.call("FLUSHALL")
        end = node.digest()[0]
        eventually(lambda: last_entry(folder) >= end, "the log is there")
    for moment in moments:
        assert "whole: 40 keys" in quorate("restore", folder, "--time", moment)
    assert "what 1 later backups hold" in quorate("restore", folder, "--verify")
    deleted, flushed, _ = quorate("restore", folder, "--deletions").splitlines()
    assert "keys 60 -> 40  user default: DEL" in deleted and "keys 40 -> 0  user default: FLUSHALL" in flushed
    assert "whole: 60 keys" in quorate("restore", folder, "--before", deleted.split()[0])
    assert "whole: 40 keys" in quorate("restore", folder, "--before", flushed.split()[0])
    # What saves only the first log, or has only its snapshot, is refused.
    with pytest.raises(ErrorReply, match="several shards"):
        node.call("QUORATE", "BACKUP", "LOG", 0, 0)
    assert "not all of a cluster" in quorate("restore", max((node.folder / "snapshots").glob("*.snap")), code=1)

    # One file is all that a new cluster needs, which divides itself again.
    node.terminate()
    shutil.rmtree(node.folder)
    quorate("restore", shutil.copy(file, tmp_path), "--data-dir", node.folder)
    node.restart()
    eventually(lambda: len(node.call("QUORATE", "SHARDS")) == 4 and not node.status()["slots-to-move"], "it has its shards")
    assert sorted(map(int, node.call("MGET", *node.call("KEYS", "*")))) == list(range(40))
    assert node.call(*once) == answer


def test_what_follows_goes_on_after_a_pause_and_a_wrong_address_ends_it(server, tmp_path):
    folder = tmp_path / "backups"
    for n in range(2):
        with following(server, folder):
            server.call("SET", f"k:{n}", n)
            end, wanted = server.digest(), state_of(server)
            eventually(lambda: folder.exists() and last_entry(folder) >= end[0], "the log is there")
    assert len(list(folder.glob("*.quorate.zst"))) == 1
    assert_same_state(folder, *wanted)
    server.terminate()
    assert "Connection refused" in quorate("backup", "--follow", "--addr", f"127.0.0.1:{server.port}", "--to", folder, code=1)


def test_the_newest_stay(server, tmp_path):
    other = tmp_path / "2020-01-01-00-00-00.0123456789abcdef.1-1.quorate"
    other.write_text("of another cluster")
    abandoned, busy = tmp_path / ".unfinished-old", tmp_path / ".unfinished-new"
    abandoned.touch()
    busy.touch()
    os.utime(abandoned, (0, 0))
    files = []
    for n in range(4):
        server.call("SET", "n", n)
        files.append(backup(server, tmp_path, "--keep", 2))
    assert sorted(map(str, tmp_path.glob("*.quorate*"))) == sorted([str(other), *files[2:]])
    assert busy.exists() and not abandoned.exists()
    assert "2.." in quorate("backup", "--to", tmp_path, "--keep", 1, code=2)


def test_a_snapshot_stays_while_it_is_fetched(server, tmp_path):
    snapshots = lambda: len(list((server.folder / "snapshots").glob("*.snap")))  # noqa: E731
    with server.connect() as connection:
        assert connection.call("SET", "big", "x" * 3_000_000) == "OK"
        offer = connection.call("QUORATE", "BACKUP", "BEGIN")
        length = offer[offer.index(b"bytes") + 1]
        first = connection.call("QUORATE", "BACKUP", "READ", 0)
        for n in range(4):
            server.call("SET", "n", n)
            server.call("SAVE")
        assert len(read_on(connection, first)) == length
        assert snapshots() == 3
    server.call("SET", "n", "last")
    eventually(lambda: server.call("SAVE") == "OK" and snapshots() == 2, "the old snapshots are gone")


def test_who_may(server, tmp_path):
    server.call("ACL", "SETUSER", "saver", "on", ">pw", "+quorate|backup")
    server.call("ACL", "SETUSER", "follower", "on", ">pw", "+quorate|backup", "+quorate|node")
    with following(server, tmp_path / "log", "--user", "follower", "--password", "pw"):
        eventually(lambda: list((tmp_path / "log").glob("*.quorate.zst")), "the first backup is there")
    server.call("ACL", "SETUSER", "reader", "on", ">pw", "+@read", "~*")
    assert backup(server, tmp_path, "--user", "saver", "--password", "pw")
    said = quorate("backup", "--addr", f"127.0.0.1:{server.port}", "--to", tmp_path, "--user", "reader", "--password", "pw", code=1)
    assert "NOPERM" in said
    with server.connect() as connection, pytest.raises(ErrorReply, match="BEGIN comes first"):
        connection.call("QUORATE", "BACKUP", "READ", 0)


def test_what_cannot_be_restored_is_named_and_nothing_is_written(server, tmp_path):
    server.call("SET", "k", "v" * 100_000)
    with server.connect() as connection:
        connection.call("QUORATE", "BACKUP", "BEGIN")
        content = read_on(connection)
    # As it is without compression, under a name that somebody gave it.
    good = tmp_path / "good"
    good.write_bytes(content)
    target = tmp_path / "new"
    damaged = bytearray(content)
    damaged[50_000] ^= 1
    for name, wrong, why in (
        ("cut", content[:-10], "ends too early"),
        ("damaged", damaged, "wrong checksum"),
        ("packed", gzip.compress(content), "gunzip -k"),
        ("text", b"SET k v\r\n", "is not a Quorate backup"),
        ("empty", b"", "is not a Quorate backup"),
    ):
        (tmp_path / name).write_bytes(wrong)
        assert why in quorate("restore", tmp_path / name, "--data-dir", target, code=1), name
        assert not target.exists()
    assert "there is no " in quorate("restore", tmp_path / "nothing", code=1)
    assert "is not empty" in quorate("restore", good, "--data-dir", server.folder, code=1)
    # As an interrupted restore leaves it.
    quorate("restore", good, "--data-dir", target)
    (target / "identity").unlink()
    server.terminate()
    said = quorate("server", "--data-dir", target, "--listen", f"127.0.0.1:{server.port}", "--found", code=1)
    assert "empty the directory and restore again" in said
