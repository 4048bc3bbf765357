"""Groups of nodes with one log each, and the loss of a group's majority."""

import collections
import json
import shutil
import subprocess
import threading
import time

import pytest
import redis
from support.backups import now, run, ship, warnings
from support.cluster import eventually
from support.command_line import quorate
from support.endpoints import http
from support.load import Load
from support.repair import fill, restart_as_recovering_voter
from support.resp_client import ErrorReply, as_map
from support.shards import groups, rows, wait_groups

KEYS = [f"key:{n}" for n in range(300)]


@pytest.fixture
def six(make_cluster):
    cluster = make_cluster(["shards=6", "shard-placement=spread", "shard-groups=2"]).start(6)
    wait_groups(cluster.nodes[0], 2)
    cluster.nodes[0].call("MSET", *(word for key in KEYS for word in (key, key)))
    cluster.wait_caught_up()
    # Tests kill the nodes next, and count their copies. A node deletes a replica only after it has lost its vote there.
    for log, hosts in groups(cluster.nodes[0]).items():
        others = [node for node in cluster.nodes if node.number not in hosts]
        eventually(lambda log=log, others=others: all(has_dropped(node, log) for node in others), f"only its group has log {log}")
    # A read waits until the local replica has the write.
    assert [node.ask("DBSIZE") for node in cluster.nodes] == [len(KEYS)] * 6
    return cluster


def has_dropped(node, log):
    text = node.log()
    return text.rfind(f"other nodes serve it shard={log}") > text.rfind(f"now hosts the shard shard={log}")


def losable(cluster):
    """A log, two of its nodes without which log 0 keeps its majority, and all other nodes."""
    roles = cluster.nodes[0].roles()
    log, nodes = max(groups(cluster.nodes[0]).items(), key=lambda group: sum(roles[n] == "learner" for n in group[1]))
    lost = [cluster.node(n) for n in sorted(nodes, key=lambda n: roles[n] != "learner")[:2]]
    return log, lost, cluster.others(*lost)


@pytest.mark.extended
def test_a_learner_of_log_0_is_a_recovering_voter_in_the_log_of_its_group(six):
    log, (node, _), _ = losable(six)
    assert six.nodes[0].roles()[node.number] == "learner"
    fill(six.nodes[0], size=20_000)
    six.wait_caught_up()
    shards = {row["shard"] for row in rows(node) if row["log"] == log}
    hosted = [n for n in range(100, 200) if node.ask("QUORATE", "SLOTS", "OF", f"k:{n}") in shards]
    restart_as_recovering_voter(node, b"<%d>" % hosted[0])
    eventually(lambda: http(node, "/health/serving")[0] == 200, "only log 0 counts")


@pytest.mark.extended
def test_a_second_group_takes_half_of_the_shards_under_load(make_cluster):
    cluster = make_cluster(["shards=6", "write-timeout=30000"]).start(3)
    node = cluster.nodes[0]
    with Load(cluster.nodes, clients=3, gap=0.02) as load:
        cluster.start(6)
        node.call("CONFIG", "SET", "shard-placement", "spread", "shard-groups", 2)
        wait_groups(node, 2)
    assert not load.errors()
    load.assert_kept(node)
    assert collections.Counter(row["log"] for row in rows(node)) == {1: 3, 2: 3}
    eventually(lambda: sorted(row["advertised"] for row in rows(node)) == [1, 2, 3, 4, 5, 6], "each node serves one shard")
    assert all(row["advertised"] in row["nodes"] for row in rows(node))
    client = redis.RedisCluster(host="127.0.0.1", port=node.port)
    assert all(client.set(key, key) for key in KEYS)
    applied = [row["applied"] for row in rows(node)]
    with node.connect() as connection:
        assert [connection.call("GET", key) for key in KEYS] == [key.encode() for key in KEYS]
        assert all(row["applied"] - before < len(KEYS) / 4 for row, before in zip(rows(node), applied, strict=True)), "reads write no entries"
        assert connection.pipeline([(name, key) for key in KEYS[:3] for name in ("DEL", "INCR", "GET")]) == [1, 1, b"1"] * 3
    node.call("QUORATE", "SLOTS", "MOVE", "0-16383", "TO", 5)
    eventually(lambda: node.status()["slots-to-move"] == 0, "all keys are in one group")
    assert node.call("EXISTS", *KEYS) == len(KEYS)


def test_a_group_continues_from_its_last_copy(six):
    log, lost, rest = losable(six)
    node, ids = rest[0], [each.number for each in lost]
    logs = {row["shard"]: row["log"] for row in rows(node)}
    elsewhere = next(key for key in KEYS if logs[node.call("QUORATE", "SLOTS", "OF", key)] != log)
    assert node.call("QUORATE", "RECOVER") == []
    for each in lost:
        each.kill()
    eventually(lambda: len(node.ask("QUORATE", "RECOVER")) == 1 and node.ask("APPEND", elsewhere, "") == len(elsewhere), "one log is lost")
    eventually(lambda: [http(node, f"/health/{check}")[0] for check in ("ready", "serving")] == [503, 200], "load balancers can keep the node")
    report = as_map(node.call("QUORATE", "RECOVER")[0])
    assert (report["log"], report["missing-voters"]) == (log, sorted(ids))
    assert [as_map(copy)["lacks-at-least"] for copy in report["copies"]] == [0]
    for wrong, why in ((ids[:1], "does not respond"), ([*ids, rest[1].number], "so it is not lost"), (["x"], "usage")):
        with pytest.raises(ErrorReply, match=why):
            node.call("QUORATE", "RECOVER", "ACCEPT-LOSS", *wrong)
    assert len(node.call("QUORATE", "RECOVER", "ACCEPT-LOSS", *ids, timeout=90)) == 1
    assert sorted(node.members()) == [each.number for each in rest]
    assert node.call("MGET", *KEYS) == [key.encode() for key in KEYS]
    eventually(lambda: node.status()["failures-to-spare"] == 1, "the group has three copies again", timeout=90)
    assert node.call("QUORATE", "RECOVER", "ACCEPT-LOSS", *ids, timeout=90) == []


@pytest.mark.extended
def test_a_leader_that_has_just_lost_its_majority_is_recovered(six):
    log, _, _ = losable(six)
    row = next(row for row in rows(six.nodes[0]) if row["log"] == log)
    leader, lost = six.node(row["leader"]), [number for number in row["nodes"] if number != row["leader"]]
    for number in lost:
        six.node(number).kill()
    assert log in [as_map(report)["log"] for report in leader.call("QUORATE", "RECOVER", "ACCEPT-LOSS", *lost, timeout=90)]
    assert leader.call("MGET", *KEYS) == [key.encode() for key in KEYS]


def test_the_directories_of_a_spread_cluster_make_a_new_one(six, make_cluster):
    _, _, rest = losable(six)
    for node in six.nodes:
        node.kill()
    folders = [node.folder for node in rest]
    assert "NO COPY here" in quorate("recover", "--data-dir", folders[0])
    assert "--into" in quorate("recover", "--data-dir", folders[0], "--accept-loss", "--yes", code=1)
    assert sorted(map(len, json.loads(quorate("recover", "--json", "--data-dir", *folders))["copies"])) == [1, 3, 4]
    assert f"{len(KEYS)} keys" in quorate("restore", *folders)
    anew = make_cluster()
    quorate("recover", "--data-dir", *folders, "--accept-loss", "--into", anew.folder / "node1")
    node = anew.add(join=False)
    node.wait_answers()
    assert node.call("MGET", *KEYS) == [key.encode() for key in KEYS]


def keys_outside(node, log):
    logs = {row["shard"]: row["log"] for row in rows(node)}
    with node.connect() as connection:
        shards = connection.pipeline([("QUORATE", "SLOTS", "OF", key) for key in KEYS])
    return sorted(key.encode() for key, shard in zip(KEYS, shards) if logs[shard] != log)


@pytest.mark.extended
def test_the_directories_of_one_group_make_a_new_cluster_without_the_other(six, make_cluster):
    first = six.nodes[0]
    shards = json.loads(quorate("status", "--addr", f"127.0.0.1:{first.port}", "--json"))["shards"]
    assert all(shard["leader"] in shard["nodes"] for shard in shards)
    hosts, kept = groups(first), {log: keys_outside(first, log) for log in (1, 2)}
    first.call("ACL", "SETUSER", "app", "on")
    first.call("MSET", *(word for key in KEYS for word in (key, "last")))
    assert set(first.call("MGET", *KEYS)) == {b"last"}
    six.close()
    for log in (1, 2):
        folders, anew = [six.node(n).folder for n in hosts[3 - log]], make_cluster()
        recover = ["recover", "--data-dir", *folders, "--accept-loss", "--into", anew.folder / "node1"]
        assert "--yes" in quorate("restore", *folders, code=1) and "--yes" in quorate(*recover, code=1)
        (lost,) = json.loads(quorate(*recover, "--yes", "--json"))["lost"]
        assert lost["shard"] == log and lost["slots"]
        node = anew.add(join=False)
        node.wait_answers()
        assert sorted(node.call("KEYS", "*")) == kept[log] and set(node.call("MGET", *kept[log])) == {b"last"}
        assert b"app" in node.call("ACL", "USERS")


@pytest.mark.extended
def test_the_keys_of_a_given_up_group_are_read_from_its_directories(six, tmp_path):
    log, _, _ = losable(six)
    hosts = groups(six.nodes[0])
    kept = keys_outside(six.nodes[0], log)
    node, _, survivor = (six.node(n) for n in hosts[3 - log])
    folders = [six.node(n).folder for n in hosts[log]]
    for number in hosts[log]:
        six.node(number).kill()
    node.call("QUORATE", "RECOVER", "ACCEPT-LOSS", *hosts[log], timeout=90)
    assert sorted(node.call("KEYS", "*")) == kept

    into = ["--into", f"127.0.0.1:{node.port}", "--match", "*"]
    lost = [key for key in KEYS if key.encode() not in kept]
    for sources in (folders[:1], folders):
        node.call("DEL", *lost)
        assert "--partial" in quorate("restore", *sources, *into, code=1)
        assert sorted(node.call("KEYS", "*")) == kept
        code, text = run("restore", *sources, *into, "--partial")
        assert code == 0 and f"no directory has a copy of shard {3 - log}" in text, text
        assert node.call("MGET", *KEYS) == [key.encode() for key in KEYS]

    survivor.kill()
    for options in ([], into, [*into, "--partial"]):
        assert "left behind" in quorate("restore", *folders, survivor.folder, *options, code=1)
    recover = ["recover", "--data-dir", *folders, survivor.folder]
    assert "EARLIER TIMELINE" in quorate(*recover)
    assert "left behind" in quorate(*recover, "--accept-loss", "--yes", "--into", tmp_path / "new", code=1)


@pytest.mark.extended
def test_an_old_copy_of_one_group_cuts_the_other_only_after_a_confirmation(six, tmp_path):
    first = six.nodes[0]
    hosts = groups(first)
    current, stale = (six.node(hosts[log][0]) for log in (1, 2))
    stale.stop()
    shutil.copytree(stale.folder, tmp_path / "stale")
    stale.cont()
    pairs = [word for key in KEYS for word in (key, "later")]
    eventually(lambda: current.call("MSET", *pairs), "both logs have a write")
    current.ask("SET", keys_outside(first, 2)[0], "last")
    six.close()

    recover = ["recover", "--data-dir", current.folder, tmp_path / "stale"]
    accept = [*recover, "--accept-loss", "--into", tmp_path / "new"]
    cut = "entries, which other shards do not reach"
    assert cut not in quorate(*recover) and cut in quorate(*accept, code=1)
    shard = json.loads(quorate(*accept, "--yes", "--json"))["shards"][1]
    assert shard["kept"] < shard["last"]["index"]


@pytest.mark.extended
def test_a_log_without_a_majority_raises_a_warning_and_the_other_is_still_backed_up(six, tmp_path):
    log, lost, rest = losable(six)
    key = keys_outside(rest[0], log)[0]
    healthy = [six.node(number) for number in groups(rest[0])[3 - log]]
    (tmp_path / "backups").mkdir()
    rest[0].call("CONFIG", "SET", "backup-to", tmp_path / "backups")
    ship(*six.nodes)
    (last_replica,) = (node for node in rest if node not in healthy)
    end = last_replica.digest(log)[0]
    for node in lost:
        node.kill()
    text = f"log {log} does not answer, so the backups"
    eventually(lambda: all(text in warnings(node) for node in rest), "every node warns", timeout=90)

    # A new shipper has to compare the end of each log. The last replica of the lost one confirms it.
    for node in healthy:
        node.kill()
    for node in healthy:
        node.launch()
    eventually(lambda: healthy[0].call("DEL", key) is not None, "the other log accepts writes", timeout=90)
    _, digest = last_replica.call("QUORATE", "BACKUP", "POSITION", end, log)
    for node in healthy:
        eventually(lambda node=node: node.call("QUORATE", "BACKUP", "POSITION", end, log)[1] == digest, f"{node} could be the shipper")

    def is_saved():
        return f" {len(KEYS) - 1} keys" in run("restore", tmp_path / "backups")[1]

    eventually(is_saved, "the write is backed up", timeout=200)


@pytest.mark.extended
def test_a_new_node_is_no_copy_of_a_lost_group_and_backups_continue(six, tmp_path):
    log, _, _ = losable(six)
    hosts, kept = groups(six.nodes[0]), keys_outside(six.nodes[0], log)
    node = six.node(hosts[3 - log][0])
    (tmp_path / "backups").mkdir()
    node.call("CONFIG", "SET", "backup-to", tmp_path / "backups")
    ship(*six.nodes)
    for number in hosts[log]:
        six.node(number).kill()
    six.leader()
    new = six.add("--join", f"127.0.0.1:{node.port}", "--cluster-secret-file", str(six.secret_file()), join=False)
    eventually(lambda: (new.folder / "shards" / "2").exists() and "does not host" in new.log(), "the new node has opened the logs")
    (report,) = node.call("QUORATE", "RECOVER")
    assert as_map(report)["copies"] == [] and as_map(report)["lost-slots"]
    (report,) = node.call("QUORATE", "RECOVER", "ACCEPT-LOSS", *hosts[log], timeout=90)
    assert as_map(report)["lost-slots"] and sorted(node.call("KEYS", "*")) == kept
    node.call("MSET", *(word for n in range(20) for word in (n, n)))
    ship(*six.running)
    chain = node.call("QUORATE", "BACKUP", "CLUSTER").decode()
    assert f"{len(kept) + 20} keys" in quorate("restore", tmp_path / "backups", "--cluster", chain, "--verify")


@pytest.mark.extended
def test_a_new_shipper_needs_one_replica_of_a_log_without_a_majority(six, tmp_path):
    log, lost, others = losable(six)
    (survivor,) = (node for node in others if node.number in groups(others[0])[log])
    node = next(node for node in others if node is not survivor)
    kept = keys_outside(node, log)[0]
    key = next(key for key in KEYS if key.encode() not in keys_outside(node, log))
    place = tmp_path / "backups"
    place.mkdir()
    node.call("CONFIG", "SET", "backup-to", place)
    ship(*six.nodes)

    # The shipper ends, because the location is a file.
    place.rename(tmp_path / "away")
    place.touch()
    node.call("SET", key, "unshipped")
    eventually(lambda: any("nothing is saved" in warnings(each) for each in six.nodes), "the location fails", timeout=60)
    # After a restart from a later snapshot, the replica has the last shipped entry, but not its digest.
    survivor.call("SAVE")
    survivor.terminate()
    survivor.restart()
    six.wait_caught_up()
    for each in lost:
        each.kill()
    place.unlink()
    (tmp_path / "away").rename(place)

    # A restore cannot tell a delay of a few seconds from the last upload.
    time.sleep(6)
    moment = now()

    def reports_the_silent_log():
        node.ask("SET", kept, "later")
        text = run("restore", place, "--time", moment)[1]
        return text.startswith("partial") and "shipped only up to" in text

    eventually(reports_the_silent_log, "the other logs are shipped", timeout=120)
    # The same holds when all logs end before the target.
    for target in ([], ["--time", now()]):
        eventually(lambda target=target: "shipped only up to" in run("restore", place, *target)[1], "it is partial", timeout=60)


@pytest.mark.extended
def test_a_cluster_that_had_groups_gets_a_standby_as_the_refusal_says(make_cluster):
    cluster = make_cluster(["shards=2"])
    cluster.environment["QUORATE_SHARD_LOGS"] = None
    node = cluster.add("--region", "east")
    node.wait_answers()
    node.call("MSET", *(word for key in KEYS for word in (key, key)))
    node.call("CONFIG", "SET", "shard-placement", "spread", "shard-groups", 2)
    eventually(lambda: sorted(groups(node)) == [1, 2], "there are two groups")
    refused = cluster.add("--region", "west")
    refused.dies_with = refused.process.wait(60)
    assert "QUORATE REBALANCE CLOSE-LOGS" in refused.log()
    node.call("CONFIG", "SET", "shard-logs", "shared", "shard-placement", "everywhere")
    eventually(lambda: node.call("QUORATE", "REBALANCE", "CLOSE-LOGS"), "the logs are closed")
    standby = cluster.add("--region", "west")
    standby.wait_answers()
    assert standby.call("EXISTS", *KEYS) == len(KEYS)


def pipe(node, commands):
    done = subprocess.run(["redis-cli", "-p", str(node.port), "--pipe", "--pipe-timeout", "0"], input=commands, capture_output=True, timeout=120)
    return (done.stdout + done.stderr).decode()


@pytest.mark.extended
def test_a_backup_is_restored_one_log_at_a_time_and_loaded_into_groups(six, make_cluster, tmp_path):
    node, stop = six.nodes[0], threading.Event()
    node.call("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all")
    node.call("MSET", *(word for n in range(6) for word in (f"large:{n}", "x" * 900_000)))
    node.call("HSET", "session", "user", "ada")
    node.call("EXPIRE", "session", 3600)
    node.call("QADD", "jobs", "payload")

    def count(gateway):
        with gateway.connect() as connection:
            while not stop.is_set():
                connection.pipeline([("INCR", f"count:{n}") for n in range(12)])
                connection.pipeline([("MULTI",), *(("INCR", f"total:{n}") for n in range(6)), ("EXEC",)])

    writers = [threading.Thread(target=count, args=(gateway,)) for gateway in six.nodes[::2]]
    for writer in writers:
        writer.start()
    try:
        eventually(lambda: node.ask("EXISTS", "total:0"), "the writers run")
        quorate("backup", "--addr", f"127.0.0.1:{node.port}", "--to", tmp_path / "backups")
    finally:
        stop.set()
        for writer in writers:
            writer.join()
    for each in six.nodes:
        each.kill()

    anew, file = make_cluster(), tmp_path / "keys"
    report = quorate("restore", tmp_path / "backups", "--data-dir", anew.folder / "node1", "--keys-to", file)
    assert report.splitlines()[0] == quorate("restore", tmp_path / "backups").splitlines()[0], "the same keys, entry and digest"
    assert "exists" in quorate("restore", tmp_path / "backups", "--data-dir", tmp_path / "other", "--keys-to", file, code=1)
    node = anew.add(join=False)
    eventually(lambda: node.call("PING"), "the first node has started")
    shutil.copy(node.folder / "cluster-secret", anew.folder / "cluster-secret")
    for _ in range(5):
        anew.add()
        eventually(lambda: anew.nodes[-1].call("PING"), "the node has joined")
    anew.wait_voters(3)
    wait_groups(node, 2)
    assert b"app" in node.call("ACL", "USERS")
    eventually(lambda: any(b"--keys-to" in warning for warning in node.status()["warnings"]), "the status says that keys are missing")

    commands = file.read_bytes()
    at = commands.rindex(b"x" * 1000)
    assert "the chunk is damaged" in pipe(node, commands[:at] + b"y" + commands[at + 1 :])
    for each in anew.nodes:
        with each.connect() as connection:
            assert str(connection.pipeline([("GET", KEYS[0])])[0]).startswith("LOADING") and not each.status()["ready"]
    assert "errors: 0" in pipe(anew.nodes[4], commands)
    node.wait_answers()
    assert f"whole: {node.call('DBSIZE')} keys" in report
    assert node.call("MGET", *KEYS) == [key.encode() for key in KEYS]
    for name, number in (("count", 12), ("total", 6)):
        assert len(set(node.call("MGET", *(f"{name}:{n}" for n in range(number))))) == 1
    assert 3000 < node.call("TTL", "session") <= 3600 and node.call("TYPE", "jobs") == "queue"
    node.call("SET", KEYS[0], "newer")
    assert "does not wait for these keys" in pipe(node, commands)
    assert node.call("GET", KEYS[0]) == b"newer"


def test_pipelines_over_groups_keep_replies_permissions_and_statistics(six):
    node, keys = six.nodes[5], KEYS[:24]
    node.call("ACL", "SETUSER", "app", "on", ">secret", "~key:*", "+@all")
    node.call("CONFIG", "RESETSTAT")
    pipeline = redis.Redis(port=node.port, username="app", password="secret", protocol=3).pipeline(transaction=False)
    for key in keys:
        pipeline.hset(f"{key}:h", "f", 1).hgetall(f"{key}:h").incr(key)
    before = max(row["applied"] for row in rows(node))
    *replies, denied = pipeline.get("x").execute(raise_on_error=False)
    assert replies[0::3] == [1] * len(keys) and replies[1::3] == [{b"f": b"1"}] * len(keys)
    assert all("not an integer" in str(reply) for reply in replies[2::3]) and isinstance(denied, redis.exceptions.NoPermissionError)
    assert max(row["applied"] for row in rows(node)) - before < 8, "the pipeline is not executed run by run"
    statistics = node.call("INFO", "commandstats").decode()
    assert f"cmdstat_hset:calls={len(keys)}," in statistics and f"failed_calls={len(keys)}" in statistics


@pytest.mark.extended
def test_cancel_says_how_to_undo_a_move_between_groups(make_cluster):
    settings = ["shards=2", "shard-placement=spread", "shard-groups=2", "replication-factor=1"]
    node = make_cluster(settings).start(2).nodes[0]
    eventually(lambda: sorted(groups(node)) == [1, 2] and node.status()["slots-to-move"] == 0, "two groups")
    node.call("MSET", *(word for key in KEYS for word in (key, "x" * 10_000)))
    node.call("CONFIG", "SET", "move-rate", "10kb")
    node.call("QUORATE", "SLOTS", "MOVE", "0-6000", "TO", 1)
    eventually(lambda: as_map(node.call("QUORATE", "REBALANCE", "STATUS"))["moves"], "the keys move")

    with node.connect() as client:
        (reply,) = client.pipeline([["QUORATE", "REBALANCE", "CANCEL"]])
    assert "QUORATE SLOTS MOVE" in str(reply)
    node.call("QUORATE", "SLOTS", "MOVE", "0-6000", "TO", 0)
    node.call("CONFIG", "SET", "move-rate", "100mb")
    eventually(lambda: node.status()["slots-to-move"] == 0, "the slots are back")
    assert node.call("DBSIZE") == len(KEYS)
