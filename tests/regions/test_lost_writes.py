"""What a node keeps when a takeover or a recovery drops acknowledged writes."""

import shutil
import subprocess
import time

import pytest
from support.backups import run, warnings
from support.cluster import eventually
from support.two_regions import confirmed, order, start_regions

pytestmark = pytest.mark.slow_elections
LIBRARY = "#!lua name=shop\nredis.register_function('draw', function(keys) return redis.call('SPOP', keys[1]) end)"
READS = [
    ("SORT", "tickets"),
    ("MGET", "numbered", "locked"),
    ("EXISTS", "lock"),
    ("XRANGE", "events", "-", "+"),
    ("PEXPIRETIME", "session"),
    ("QINFO", "mail", "ID", "ann"),
    ("CONFIG", "GET", "maxmemory-policy"),
    ("ACL", "GETUSER", "app"),
    ("FUNCTION", "LIST"),
    ("SELECT", 3),
    ("STRLEN", "large"),
]


def read_all(node):
    with node.connect() as connection:
        return connection.pipeline(READS)


def pipe(node, file):
    subprocess.run(["redis-cli", "-p", str(node.port), "--pipe"], input=file.read_bytes(), check=True, capture_output=True)


def replay(node, file):
    # A grant of access is applied only by its number.
    grants = [line.split()[1] for line in run("replay", file, "--list")[1].splitlines() if ": ACL SETUSER" in line]
    code, text = run("replay", file, "--addr", f"127.0.0.1:{node.port}", *(f"--overwrite={number}" for number in grants))
    assert code == 0, text
    assert node.call("DEL", "quorate:lost-writes:replayed") == 1


def transaction(node, *commands):
    with node.connect() as connection:
        return connection.pipeline([("MULTI",), *commands, ("EXEC",)])[-1]


def restored(make_cluster, source):
    cluster = make_cluster()
    code, text = run("restore", source, "--data-dir", cluster.folder / "node1")
    assert code == 0, text
    cluster.add(join=False).wait_answers()
    return cluster.nodes[0]


def take_over(lost, standby, name):
    lost.kill()
    standby.launch()
    order(standby, "TAKEOVER", name)
    standby.wait_answers()
    lost.restart()


@pytest.mark.extended_except("replay")
@pytest.mark.parametrize("send", [replay, pipe])
def test_the_file_and_the_copy_bring_back_what_clients_were_told(make_cluster, send):
    (east,), (west,) = start_regions(make_cluster(), 1)
    east.call("QADD", "mail", "hello", "ID", "ann")
    confirmed(east, "SADD", "tickets", *range(100))
    west.kill()
    east.call("FUNCTION", "LOAD", LIBRARY)
    east.call("FCALL", "draw", 1, "tickets")
    east.call("ONCE", east.call("ONCE"), 1, "INCR", "numbered")
    east.call("XADD", "events", "*", "a", 1)
    east.call("SET", "session", "v", "EX", 1000)
    east.call("QCOMPLETE", "mail", east.call("QPOP", "mail", 60_000)[0][0], "sent")
    east.call("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    east.call("ACL", "SETUSER", "app", "on", ">secret", "~*", "+get")
    with east.connect() as connection:
        release = ("RELEASE", "lock", east.call("LOCK", "lock", 600_000))
        connection.pipeline([("MULTI",), ("SET", "locked", 1), release, ("SELECT", 3), ("SET", "large", "x" * 3_000_000), ("EXEC",)])
    told = read_all(east)
    take_over(east, west, "east")

    (file,), (copy,) = east.folder.glob("lost-writes-*"), east.folder.glob("dropped-*")
    assert read_all(restored(make_cluster, copy)) == told != read_all(west)
    send(west, file)
    assert read_all(west) == told

    # A second rewind leaves the files of the first one alone.
    order(east, "SWITCH", "east")
    confirmed(east, "SET", "k", "shared")
    west.kill()
    east.call("SET", "k", "lost again")
    take_over(east, west, "east")
    assert [b"lost again" in each.read_bytes() for each in sorted(east.folder.glob("lost-writes-*"))] == [False, True]
    _, second = sorted(east.folder.glob("dropped-*"))
    for each in (second, copy):
        eventually(lambda each=each: each.name in warnings(east), "the node warns of the copy")
        shutil.rmtree(each)
    eventually(lambda: "dropped-" not in warnings(east), "the warning ends")


def test_a_request_that_was_retried_after_the_takeover_is_applied_once(make_cluster):
    def order_item(node, n):
        with node.connect() as connection:
            writes = [("INCR", "orders"), ("QADD", "mail", n), ("XADD", "events", "*", "order", n)]
            assert len(connection.pipeline([("MULTI",), ("ONCE", session, n), *writes, ("EXEC",)])[-1]) == 4

    (east,), (west,) = start_regions(make_cluster(), 1)
    session = east.call("ONCE")
    confirmed(east, "SET", "orders", 0)
    west.kill()
    for n in (1, 2, 3):
        order_item(east, n)
    take_over(east, west, "east")
    order_item(west, 2)
    # The session forgets that number, and the node loads a snapshot.
    west.call("ONCE", session, 1000, "SET", "k", "v")
    west.call("SAVE")
    west.kill()
    west.restart()
    replay(west, *east.folder.glob("lost-writes-*"))
    assert west.call("GET", "orders") == b"3"
    assert [fields[1] for _, fields in west.call("XRANGE", "events", "-", "+")] == [b"2", b"1", b"3"]
    assert len(west.call("QPOP", "mail", 60_000, "COUNT", 9)) == 3
    assert west.call("KEYS", "quorate:*") == []


def test_a_request_is_applied_once_after_two_takeovers(make_cluster):
    (east,), (west,) = start_regions(make_cluster(), 1)
    request = ("ONCE", east.call("ONCE"), 1, "INCRBY", "paid", 100)
    confirmed(east, "SET", "paid", 0)
    west.kill()
    east.call(*request)
    east.kill()
    west.launch()
    order(west, "TAKEOVER", "east")
    assert eventually(lambda: west.call(*request), "the client retries") == 100
    # The clock orders forks that know nothing of each other.
    time.sleep(2)
    take_over(west, east, "west")
    east.call(*request[:2], 1000, "SET", "k", "v")
    replay(east, *west.folder.glob("lost-writes-*"))
    assert east.call("GET", "paid") == b"100"


def test_a_request_that_also_changes_users_or_scripts_is_applied_once(make_cluster):
    (east,), (west,) = start_regions(make_cluster(), 1)
    session = east.call("ONCE")
    confirmed(east, "SET", "n", 0)
    west.kill()
    others = [("ACL", "SETUSER", "ann", "on"), ("SCRIPT", "LOAD", "return 1"), ("FUNCTION", "LOAD", "REPLACE", LIBRARY)]
    requests = [[("ONCE", session, n), ("INCR", "n"), other] for n, other in enumerate(others, 1)]
    for request in requests:
        transaction(east, *request)
    take_over(east, west, "east")
    transaction(west, *requests[0])
    replay(west, *east.folder.glob("lost-writes-*"))
    for request in requests:
        transaction(west, *request)
    assert west.call("GET", "n") == b"3" and len(west.call("FUNCTION", "LIST")) == 1


def test_a_stopped_replay_remembers_a_skipped_request_without_a_time_limit(make_cluster):
    (east,), (west,) = start_regions(make_cluster(), 1)
    request = ("ONCE", east.call("ONCE"), 1, "XADD", "events", "*", "a", 1)
    confirmed(east, "SET", "k", "v")
    west.kill()
    east.call(*request)
    take_over(east, west, "east")
    west.call(*request)
    (file,) = east.folder.glob("lost-writes-*")
    # The last write deletes the set.
    last = len(run("replay", file, "--list")[1].splitlines())
    assert run("replay", file, "--addr", f"127.0.0.1:{west.port}", "--skip", last)[0] == 0
    (skipped,) = west.call("KEYS", "quorate:lost-writes:skipped:*")
    assert west.call("TTL", skipped) == -1 and west.call("XLEN", "events") == 1


def test_a_conflict_within_a_transaction_is_reported(make_cluster):
    (east,), (west,) = start_regions(make_cluster(), 1)
    confirmed(east, "MSET", "state", "new", "balance", 100)
    west.kill()
    transaction(east, ("SET", "state", "paid", "IFEQ", "new"), ("DECRBY", "balance", 30))
    take_over(east, west, "east")
    west.call("SET", "state", "cancelled")
    code, text = run("replay", *east.folder.glob("lost-writes-*"), "--addr", f"127.0.0.1:{west.port}")
    assert code == 1 and "CONFLICT key state in database 0 has changed" in text, text
    assert west.call("MGET", "state", "balance") == [b"cancelled", b"100"]


@pytest.mark.extended
def test_the_jobs_of_a_queue_wait_for_a_missing_user(make_cluster):
    (east,), (west,) = start_regions(make_cluster(), 1)
    confirmed(east, "QADD", "q", "base")
    west.kill()
    east.call("ACL", "SETUSER", "app", "on", ">p", "~*", "+@all")
    with east.connect() as connection:
        connection.call("AUTH", "app", "p")
        connection.call("QADD", "q", "INCR n", "CALL", "DELAY", 900_000, "ID", "call")
    east.call("QADD", "q", "of another user", "ID", "plain")
    take_over(east, west, "east")

    line = ["replay", *east.folder.glob("lost-writes-*"), "--addr", f"127.0.0.1:{west.port}"]
    code, text = run(*line, "--overwrite-all")
    assert code == 1 and "missing user app, so --overwrite does not apply it: create" in text, text
    code, text = run(*line, "--overwrite", 1)
    assert code == 0, text
    assert west.call("QINFO", "q", "ID", "call") and west.call("QINFO", "q", "ID", "plain")


def run_application(node, amount):
    """Idioms that read, decide and write."""
    with node.connect() as connection:
        connection.call("WATCH", "watched")
        connection.pipeline([("MULTI",), ("SET", "watched", int(connection.call("GET", "watched")) + amount), ("EXEC",)])
    node.call("EVAL", "return redis.call('SET', KEYS[1], redis.call('GET', KEYS[1]) + ARGV[1])", 1, "scripted", amount)
    node.call("EVAL", "if redis.call('GET', KEYS[1]) + 0 > 0 then return redis.call('DECR', KEYS[1]) end", 1, "stock")
    transaction(node, ("LRANGE", "batch", 0, -1), ("DEL", "batch"))
    node.call("HSET", f"order:{node.call('INCR', 'orders')}", "amount", amount)


def test_a_replay_keeps_newer_writes_users_and_settings(make_cluster):
    (east,), (west,) = start_regions(make_cluster(), 1)
    east.call("ACL", "SETUSER", "app", "on", ">one")
    east.call("RPUSH", "batch", "first")
    confirmed(east, "MSET", "watched", 100, "scripted", 100, "stock", 1, "untouched", 0, "restored", 0)
    west.kill()
    for key in ("untouched", "restored"):
        east.call("SET", key, 1)
    run_application(east, 1)
    east.call("ACL", "SETUSER", "app", "on", ">two", "~*", "+@all")
    east.call("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    take_over(east, west, "east")

    west.call("ACL", "DELUSER", "app")
    west.call("CONFIG", "SET", "maxmemory-policy", "volatile-ttl")
    run_application(west, 1000)
    west.call("RPUSH", "batch", "newer")
    west.call("SET", "restored", 0)
    # The versions of keys outlast a snapshot.
    west.call("SAVE")
    west.kill()
    west.restart()

    command = ("replay", east.folder, "--addr", f"127.0.0.1:{west.port}")
    code, text = run(*command)
    assert code == 1 and "withheld writes: 8" in text and 'lost:    string "101"\n    cluster: string "1100"' in text, text
    assert west.call("MGET", "watched", "scripted", "stock", "untouched", "restored") == [b"1100", b"1100", b"0", b"1", b"0"]
    assert west.call("LRANGE", "batch", 0, -1) == [b"newer"] and west.call("HGET", "order:1", "amount") == b"1000"

    code, text = run(*command, "--overwrite-all")
    assert code == 1 and text.count("never overwrites") == 2 and west.call("MGET", "watched", "orders") == [b"101", b"2"], text
    assert west.call("ACL", "USERS") == [b"default"] and west.call("CONFIG", "GET", "maxmemory-policy")[1] == b"volatile-ttl"

    west.call("ACL", "SETUSER", "monitor", "on", "nopass", "+quorate")
    with west.connect() as connection:
        assert "NOPERM" in str(connection.pipeline([("AUTH", "monitor", ""), ("QUORATE", "DIGEST", "DEFINITION", "user default")])[1])


def test_a_rollback_in_place_keeps_the_later_writes(make_cluster):
    node = make_cluster().add()
    node.wait_answers()
    node.call("MSET", *range(400))
    node.call("FLUSHALL")
    node.call("SET", "later", 1)
    node.kill()
    point = run("recover", "--data-dir", node.folder, "--deletions")[1].split()[0]
    code, text = run("recover", "--data-dir", node.folder, "--accept-loss", "--yes", "--before", point)
    assert code == 0 and "dropped-1" in text, text
    node.restart()
    assert node.call("MGET", 0, "later") == [b"1", None]
    assert restored(make_cluster, node.folder / "dropped-1").call("MGET", 0, "later") == [None, b"1"]


def test_the_recovery_of_a_damaged_log_saves_the_writes_behind_the_damage(make_cluster):
    node = make_cluster(["segment-size=1mb", "shards=1"]).add()
    node.wait_answers()
    # A deletion before the fork withholds nothing.
    transaction(node, ("SET", "last", 0), ("DEL", "last"))
    for key in ("before", "DAMAGED", "behind", "last"):
        node.call("SET", key, 1)
    node.call("EVAL", "redis.call('DEL', 'before')", 1, "other")
    node.call("ONCE", node.call("ONCE"), 1, "INCR", "maybe-retried")
    node.kill()
    for segment in node.folder.glob("log/*.log"):
        segment.write_bytes(segment.read_bytes().replace(b"DAMAGED", b"damaged"))
    code, text = run("recover", "--data-dir", node.folder, "--accept-loss", "--yes")
    assert code == 0, text
    node.restart()
    assert node.call("KEYS", "*") == [b"before"]
    code, text = run("replay", node.folder / "lost-writes-1-incomplete.resp", "--addr", f"127.0.0.1:{node.port}")
    assert code == 1 and "withheld writes: 2" in text and "data that it does not name" in text, text
    assert "may have retried" in text and not node.call("EXISTS", "maybe-retried")
    assert node.call("MGET", "before", "DAMAGED", "behind", "last") == [b"1", None, b"1", b"1"]


def test_a_removed_node_that_rejoins_keeps_its_data(make_cluster):
    cluster = make_cluster()
    first = cluster.add()
    first.wait_answers()
    node = cluster.add("--rejoin")
    node.wait_answers()
    node.call("SET", "k", "old")
    node.dies_with = 3
    first.call("QUORATE", "NODE", "REMOVE", 2)
    eventually(lambda: not node.alive, "the removed node exits")
    first.call("SET", "k", "new")
    # A node that has written a lost-writes file has reserved the directory with its number.
    (node.folder / "dropped-1").mkdir()
    (node.folder / "dropped-1" / "origin").touch()
    node.restart()
    eventually(lambda: "dropped-1" in warnings(node), "the node warns of its old data")
    assert restored(make_cluster, node.folder / "dropped-1").call("GET", "k") == b"old"


@pytest.mark.shared_log
def test_a_rollback_keeps_the_data_that_it_drops(make_cluster):
    (node,) = make_cluster().start(1).nodes
    point = f"{node.digest()[0] + 1}:1"
    node.call("SET", "k", "dropped")
    node.terminate()

    code, text = run("recover", "--data-dir", node.folder, "--accept-loss", "--yes", "--before", point)

    assert code == 0, text
    assert restored(make_cluster, node.folder / "dropped-1").call("GET", "k") == b"dropped"
