"""`quorate replay` applies each write of a file once, however often it runs. test_lost_writes.py covers the contents of the file."""

import shlex
import subprocess

import pytest
from support.backups import run
from support.cluster import binary, eventually
from support.resp_client import encode

pytestmark = pytest.mark.slow_elections
PROGRESS = "quorate:lost-writes:replayed"


@pytest.fixture
def node(make_cluster):
    return make_cluster().start(1).nodes[0]


def file_of(folder, commands, name="lost-writes-1.resp"):
    (folder / name).write_bytes(b"".join(encode(*command) for command in commands))
    return folder / name


def replay(node, file, *options):
    return run("replay", file, "--addr", f"127.0.0.1:{node.port}", *options)


def numbers(node):
    return [int(element) for element in node.call("LRANGE", "numbers", 0, -1)]


@pytest.mark.extended_except("separate")
@pytest.mark.parametrize("logs", ["shared", "separate"])
def test_killed_and_concurrent_replays_apply_each_write_once(make_cluster, tmp_path, logs):
    cluster = make_cluster(["shards=2", f"shard-logs={logs}"]).start(3)
    count, node = 20_000, next(node for node in cluster.nodes if node is not cluster.leader())
    file = file_of(tmp_path, [("RPUSH", "numbers", n) for n in range(count)])
    command = [binary(), "replay", file, "--addr", f"127.0.0.1:{node.port}"]
    runs = []

    def has_advanced(before):
        # The last transaction of a killed run can stop both new ones.
        if all(each.poll() is not None for each in runs):
            runs[:] = [subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) for _ in range(2)]
        return node.call("LLEN", "numbers") > min(before, count - 1)

    for kills_leader in (False, False, True):
        before = node.call("LLEN", "numbers")
        eventually(lambda before=before: has_advanced(before), "the replay advances")
        if kills_leader:
            leader = cluster.leader()
            leader.kill()
            leader.restart()
        for each in runs:
            each.kill()
            each.wait()
    eventually(lambda: "the replay is complete" in replay(node, file)[1], "the replay ends")
    assert replay(node, file)[1].startswith(f"an earlier run has stopped after write {count} of {count}\nthe replay is complete")
    assert numbers(node) == list(range(count))


def test_a_refused_write_stops_the_replay_until_it_is_left_out(node, tmp_path):
    commands = [("RPUSH", "numbers", n) for n in range(600)]
    file = file_of(tmp_path, [*commands[:400], ("NOSUCH", "x"), *commands[400:]])
    code, text = replay(node, file)
    assert code == 1 and "refused write 401, which --skip 401 leaves out: ERR unknown command" in text, text
    assert numbers(node) == list(range(256))
    assert replay(node, file, "--skip", "602") == (1, "quorate: --skip 602: the file has the writes 1 to 601\n")
    code, text = replay(node, file, "--skip", "401,601")
    assert code == 0 and "complete: 0 of 601 writes have failed" in text, text
    assert numbers(node) == list(range(599))


def test_failures_name_their_writes(node, tmp_path):
    transaction = [("MULTI",), ("SET", "a", "x\n"), ("SELECT", 2), ("LPUSH", "b", 1), ("INCR", "b"), ("EXEC",)]
    file = file_of(tmp_path, [("SELECT", 1), *transaction, ("RPUSH", "b", 2)])
    first = "write 1 in database 1: SET a x\\n; SELECT 2; LPUSH b 1; INCR b\n"
    assert replay(node, file, "--list") == (0, f"{first}write 2 in database 2: RPUSH b 2\n")
    code, text = replay(node, file)
    assert code == 1 and text.startswith(f"{first}  failed: WRONGTYPE") and "complete: 1 of 2 writes have failed" in text, text
    assert replay(node, file)[0] == 1
    with node.connect() as connection:
        assert connection.pipeline([("SELECT", 2), ("LRANGE", "b", 0, -1)])[1] == [b"1", b"2"]


def test_only_the_failed_commands_are_retried_and_only_once(node, tmp_path):
    transaction = [("MULTI",), ("INCR", "n"), ("SELECT", 2), ("INCR", "n"), ("RPUSH", "jobs", 1), ("EXEC",)]
    script = ("EVAL", "redis.call('INCR', KEYS[1]) redis.call('RPUSH', KEYS[2], 2)", 2, "n", "jobs")
    file = file_of(tmp_path, [*transaction, script])
    with node.connect() as connection:
        connection.pipeline([("SELECT", 2), ("SET", "jobs", "newer")])
        for options in (["--overwrite-all"], [], ["--retry", "1"]):
            code, text = replay(node, file, *options)
            assert code == 1 and "complete: 2 of 2 writes have failed" in text and text.endswith("--retry 1\n"), text

        connection.call("RENAME", "jobs", "moved")
        for outcome in ("are now applied", "not retried"):
            text = replay(node, file, "--retry", "1,2")[1]
            assert outcome in text.splitlines()[2] and "not retried" in text.splitlines()[4], text
            assert text.endswith("complete: 1 of 2 writes have failed or need a check\n"), text
        assert connection.pipeline([("LRANGE", "jobs", 0, -1), ("GET", "n")]) == [[b"1"], b"2"]
    assert node.call("GET", "n") == b"1"


def test_the_progress_outlasts_flushes_and_swaps(node, tmp_path):
    filler = [("INCR", "n")] * 300
    file = file_of(tmp_path, [*filler, ("FLUSHALL",), *filler, ("SWAPDB", 0, 1), *filler])
    assert [replay(node, file, *options)[0] for options in ([], ["--overwrite", "301"], ["--overwrite-all"], [])] == [1, 1, 0, 0]
    with node.connect() as connection:
        assert connection.pipeline([("GET", "n"), ("SELECT", 1), ("KEYS", "*")]) == [b"300", "OK", [b"n"]]


def test_a_replay_that_loses_its_progress_prints_how_to_restore_it(node, tmp_path):
    # A ONCE transaction is sent without the progress, so nothing sets the key again.
    request = [("MULTI",), ("ONCE", node.call("ONCE"), 1), ("DEL", PROGRESS), ("EXEC",)]
    file = file_of(tmp_path, [("INCR", "n"), *request, ("INCR", "n")])
    code, text = replay(node, file)
    assert code == 1 and "would apply writes twice" in text, text
    node.call(*shlex.split(text.partition("First run: ")[2]))
    assert replay(node, file)[0] == 0 and node.call("GET", "n") == b"2"


def test_a_write_whose_reply_was_lost_is_reported(node, tmp_path):
    file = file_of(tmp_path, [("INCR", "n")] * 3)
    assert replay(node, file)[0] == 0
    # The state after the transaction of write 2, before its results are recorded.
    node.call("MSET", "n", 2, PROGRESS, node.call("GET", PROGRESS).replace(b"3 3 0", b"2 1 0", 1))
    code, text = replay(node, file)
    assert code == 1 and text.count("unknown") == 1 and "write 2 in database 0: INCR n\n  unknown" in text, text
    assert node.call("GET", "n") == b"3" and replay(node, file)[0] == 1


def test_a_lost_revocation_stops_the_replay_and_keeps_its_progress(node, tmp_path):
    node.call("ACL", "SETUSER", "admin", "on", ">secret", "~*", "+@all")
    writes = [("INCR", "app:n")] * 300
    file = file_of(tmp_path, [*writes, ("ACL", "SETUSER", "default", "resetkeys", "~app:*"), *writes])
    assert "NOPERM" in replay(node, file, "--overwrite", "301")[1]
    assert "the replay is complete" in replay(node, file, "--user", "admin", "--password", "secret")[1]
    assert node.call("GET", "app:n") == b"600"


@pytest.mark.parametrize("logs", ["shared", "separate"])
def test_a_setting_of_an_unknown_age_is_overwritten_only_by_number(make_cluster, tmp_path, logs):
    (node,) = make_cluster(["shards=2", f"shard-logs={logs}"]).start(1).nodes
    node.call("CONFIG", "SET", "maxmemory-policy", "volatile-ttl")
    lost = ("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    file = file_of(tmp_path, [lost])
    code, text = replay(node, file, "--overwrite-all")
    assert code == 1 and "with --overwrite 1" in text, text

    # The transaction of a replay aborts if the setting changes after its check.
    with node.connect() as connection:
        connection.call("WATCH", connection.call("QUORATE", "DIGEST", "WATCH", "", "setting maxmemory-policy"))
        node.call("CONFIG", "SET", "maxmemory-policy", "volatile-lfu")
        connection.pipeline([("MULTI",), ("SET", "k", 1), lost, ("EXEC",)])
    assert node.call("CONFIG", "GET", "maxmemory-policy")[1] == b"volatile-lfu"

    assert replay(node, file, "--overwrite", "1")[0] == 0
    assert node.call("CONFIG", "GET", "maxmemory-policy")[1] == b"volatile-lru"


def test_a_deleted_key_of_any_log_stays_missing(make_cluster, tmp_path):
    (node,) = make_cluster(["shards=2", "shard-logs=separate"]).start(1).nodes
    keys = [f"k{n}" for n in range(8)]
    for key in keys:
        node.call("SET", key, 1)
    node.call("DEL", *keys)
    code, text = replay(node, file_of(tmp_path, [("SET", key, "lost") for key in keys]))
    assert code == 1 and text.count("may have changed") == 8 and node.call("EXISTS", *keys) == 0, text


def test_the_commands_in_files_of_earlier_releases_do_not_stop_the_replay(node, tmp_path):
    request, filler = [("MULTI",), ("ONCE", node.call("ONCE"), 1), ("INCR", "once"), ("EXEC",)], [("INCR", "n")] * 50
    stale = [("RELEASE", "lock", 1), ("MULTI",), ("ONCE", 1, 1), ("INCR", "once"), ("EXEC",)]
    code, text = replay(node, file_of(tmp_path, [*filler, ("QACK", "q", 12345), *filler, *request, *request, *stale]))
    assert "complete: 3 of 105 writes" in text and "FORGOTTEN" in text, text
    assert code == 1 and text.count("NOCLAIM") == 2 and "write 51 in database 0: QACK q 12345" in text, text
    assert node.call("MGET", "n", "once") == [b"100", b"1"]


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-random"])
def test_eviction_spares_the_state_of_a_replay(node, tmp_path, policy):
    file = file_of(tmp_path, [("SADD", "quorate:lost-writes:skipped:1", 0), *[("SET", n, n) for n in range(100)]])
    assert replay(node, file, "--key-prefix", "east:")[0] == 0
    node.call("CONFIG", "SET", "maxmemory-policy", policy, "maxmemory", 1)
    eventually(lambda: node.call("DBSIZE") <= 2, "the other keys are evicted")
    assert sorted(node.call("KEYS", "*")) == [f"east:{PROGRESS}".encode(), b"quorate:lost-writes:skipped:1"]


def test_a_full_cluster_is_no_reason_to_skip_a_write(node, tmp_path):
    node.call("CONFIG", "SET", "maxmemory", 1)
    with node.connect() as connection:
        eventually(lambda: "OOM" in str(connection.pipeline([("SET", "k", "v")])[0]), "the node refuses writes")
    code, text = replay(node, file_of(tmp_path, [("SET", "a", 1)]))
    assert code == 1 and "raise maxmemory" in text and "--skip" not in text, text


def test_mistakes_change_nothing(node, tmp_path):
    file = file_of(tmp_path, [("INCR", "n"), ("MULTI",), ("INCR", "n"), ("EXEC",)])
    whole = file.read_bytes()
    for contents, cause in [
        (whole[:-3], "ends within a command"),
        (whole.removesuffix(encode("EXEC")), "ends within a transaction"),
        (whole.replace(b"\r\n", b"\n"), "line endings"),
        (b"\xef\xbb\xbf" + whole, "other than a command"),
        (b"FLUSHALL\n", "other than a command"),
    ]:
        (tmp_path / "changed").write_bytes(contents)
        code, text = replay(node, tmp_path / "changed")
        assert code == 1 and cause in text, text
    assert "no lost-writes file" in replay(node, node.folder)[1]
    node.call("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-acl")
    code, text = replay(node, file, "--user", "app", "--password", "secret")
    assert code == 1 and "needs a user with all permissions" in text, text
    assert node.call("DBSIZE") == 0

    assert replay(node, file)[0] == 0
    other = file_of(tmp_path, [("INCR", "n")], "of-another-node.resp")
    code, text = replay(node, other)
    assert code == 1 and "shows the replay of another file" in text and node.call("GET", "n") == b"2", text
    node.call("DEL", PROGRESS)
    assert replay(node, other)[0] == 0 and node.call("GET", "n") == b"3"


def test_a_file_without_annotations_overwrites_only_on_request(node, tmp_path):
    node.call("MSET", "a", "newer", "b", "newer", "n", 5)
    own = [("SET", "own", n) for n in range(600)]
    file = file_of(tmp_path, [("SET", "a", 1), ("INCR", "a"), ("DEL", "b"), ("ACL", "SETUSER", "gone", "on"), ("INCR", "n"), *own])
    for _ in range(2):
        code, text = replay(node, file)
        assert code == 1 and "complete: 4 of 605" in text and "it depends on write 1" in text and 'cluster: string "newer"' in text, text
        assert node.call("MGET", "a", "b", "n", "own") == [b"newer", b"newer", b"6", b"599"]
    assert [replay(node, file, "--overwrite", "1", "--skip", "3,4")[0] for _ in range(2)] == [0, 0]
    assert node.call("MGET", "a", "b", "n") == [b"2", b"newer", b"6"] and node.call("ACL", "USERS") == [b"default"]
    assert node.call("KEYS", "*quorate*") == [PROGRESS.encode()]


@pytest.mark.parametrize("logs", ["shared", "separate"])
def test_a_resumed_replay_tells_its_own_writes_from_those_of_clients(make_cluster, tmp_path, logs):
    (node,) = make_cluster(["shards=2", f"shard-logs={logs}"]).start(1).nodes
    keys = [f"k{n}" for n in range(8)]
    writes = [("HSET", key, "f", n) for n in range(40) for key in keys]
    file = file_of(tmp_path, [("SELECT", 1), *writes, ("NOSUCH",)])
    assert "--skip 321" in replay(node, file)[1]
    with node.connect() as connection:
        connection.pipeline([("SELECT", 1), ("HSET", "k0", "f", "newer"), ("DEL", "k1")])
        assert "complete: 16 of 321" in replay(node, file, "--skip", "321")[1]
        assert connection.pipeline([("HGET", key, "f") for key in keys]) == [b"newer", None, *[b"39"] * 6]


def test_a_functions_file_is_not_another_fork(node, tmp_path):
    file_of(tmp_path, [("INCR", "n")])
    functions = file_of(tmp_path, [("FT.CREATE", "i", "SCHEMA", "t", "TAG")], "lost-writes-2-functions.resp")
    code, text = replay(node, tmp_path)
    assert code == 0 and "replay it separately" in text and node.call("GET", "n") == b"1", text
    assert "FT.CREATE" in replay(node, functions, "--list")[1]


def test_the_most_complete_file_is_replayed(node, tmp_path):
    for name, count in (("1", 2), ("2", 3), ("3-incomplete", 4)):
        file_of(tmp_path, [("INCR", "n")] * count, f"lost-writes-{name}.resp")
    code, text = replay(node, tmp_path, file_of(tmp_path, [("INCR", "other")], "other.resp"))
    assert code == 1 and "different forks" in text and node.call("DBSIZE") == 0, text
    code, text = replay(node, tmp_path)
    assert "lost-writes-2.resp: 3 writes, the most complete file" in text and "may have further writes" in text, text
    assert "lost-writes-1.resp: 2 writes, not needed" in text, text
    assert code == 1 and node.call("GET", "n") == b"3"


def test_a_key_that_may_have_been_deleted_is_created_on_request(node, tmp_path):
    for line in ("SET flushed 1", "FLUSHALL", "MSET deleted 1 newer 1", "DEL deleted"):
        node.call(*line.split())
    keys = ["flushed", "deleted", "newer"]
    file = file_of(tmp_path, [("SET", key, "lost") for key in keys])
    code, text = replay(node, file)
    assert code == 1 and text.count("--create-missing") == 1 and "withheld writes: 3." in text, text
    assert "withheld writes: 2." in replay(node, file, "--create-missing")[1]
    assert node.call("MGET", *keys) == [b"lost", None, b"1"]


def test_a_restore_that_merges_logs_brings_no_deleted_key_back(make_cluster, tmp_path):
    node = make_cluster(["shards=2", "shard-logs=separate"]).start(1).nodes[0]
    eventually(lambda: node.digest(1), "the second log runs")
    keys = [f"k{n}" for n in range(20)]
    for key in keys:
        node.call("SET", key, 1)
        node.call("DEL", key)
    node.terminate()
    anew = make_cluster()
    assert run("restore", node.folder, "--data-dir", anew.folder / "node1")[0] == 0
    restored = anew.add(join=False)
    eventually(lambda: restored.call("SET", "other", 1), "the restored node serves")
    assert "withheld writes: 20." in replay(restored, file_of(tmp_path, [("SET", key, "lost") for key in keys]))[1]
