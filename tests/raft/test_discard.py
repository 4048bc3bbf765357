"""The operator discards a request that crashes or stalls the nodes, and makes every mistake on the way. The runbook has its own test."""

import os
import shutil
import subprocess
import time

import pytest
from support.backups import run, ship, warnings
from support.cluster import eventually
from support.endpoints import http
from support.fatal_requests import ENDLESS, FATAL, FATAL_WHEN_SERVED, STEPS_MAX, crash_loop, current_run, named_request, reap
from support.injection import require_bug
from support.load import Load
from support.resp_client import as_map, encode
from support.transfer import addr
from support.two_regions import confirmed, order

CRASHES = "EntryCrashesProcess"


def start(make_cluster, *bugs, settings=()):
    """A node for each of the bugs, which may be None."""
    cluster = make_cluster(settings)
    complaints = cluster.complaints
    cluster.complaints = lambda: [text for text in complaints() if "an injected crash" not in text]
    for bug in bugs:
        cluster.environment = {"QUORATE_INJECT_BUG": bug}
        cluster.add().wait_answers()
        require_bug(cluster.nodes[-1])
    cluster.wait_voters(len(bugs))
    cluster.nodes[0].call("SET", "before", "kept")
    return cluster


def send(node, *commands):
    """Sends a pipeline in one write, and returns the connection, which gets no reply."""
    connection = node.connect()
    connection.sock.sendall(b"".join(encode(*command) for command in commands))
    return connection


def crash(cluster, *commands, nodes=None):
    """Sends a pipeline that ends the nodes, and returns the ID that they name."""
    with send(cluster.nodes[0], *commands):
        return crash_loop(nodes or cluster.nodes)


def restart(nodes, requests):
    for node in nodes:
        if node.alive:
            node.terminate()
        node.environment["QUORATE_DISCARD_REQUESTS"] = requests
        node.launch()


def wait_logged(nodes, text):
    for node in nodes:
        eventually(lambda node=node: text in current_run(node), f"{node} logs {text!r}")


def assert_serving(cluster, **keys):
    """All nodes that run have these keys, and the same digest."""
    for node in cluster.running:
        node.wait_answers()
        assert {key: node.call("GET", key) for key in ["before", *keys]} == {"before": b"kept", **keys}, f"{node}"
    cluster.assert_digests_equal()


def test_a_request_is_discarded_only_when_every_member_has_the_right_id(make_cluster):
    cluster = start(make_cluster, CRASHES, CRASHES, CRASHES)
    one, two, three = cluster.nodes
    transaction = [["MULTI"], ["SET", "{t}half", "x"], ["SET", "{t}bad", FATAL], ["EXEC"]]
    request = crash(cluster, ["INCR", "{t}n"], *transaction)
    assert "(MULTI of user default)" in one.log() and FATAL not in one.log()

    restart([one, two], request)
    wait_logged([one, two], "node 3 does not respond")
    assert "node 3 does not respond" in http(one, "/status")[1]

    # A mistyped ID names nothing, so the third node crashes again.
    entry, number, checksum = request.split(":")
    restart([three], f"{entry}:{int(number) + 1}:{checksum}")
    eventually(lambda: not three.alive, "the third node crashes")
    reap([three])
    assert "is mistyped" in current_run(three)

    # Its promise keeps a node from applying the entry while another relies on it.
    restart([two], None)
    wait_logged([two], "node 1 has another value of discard-requests")

    restart([two, three], request)
    assert_serving(cluster, **{"{t}n": b"1", "{t}half": None})
    for node in cluster.nodes:
        (saved,) = node.folder.glob("discarded-*.resp")
        assert b"MULTI" in saved.read_bytes() and FATAL.encode() in saved.read_bytes()

    # The step is repeated, and then the setting is removed.
    for requests in (request, None):
        for node in cluster.nodes:
            node.kill()
        restart(cluster.nodes, requests)
        assert_serving(cluster, **{"{t}n": b"1", "{t}half": None})


@pytest.mark.extended_except("None")
@pytest.mark.parametrize("bug", [None, "DiscardIgnoresAppliedReplica"])
def test_the_state_of_a_replica_that_has_acknowledged_the_request_wins(make_cluster, bug):
    cluster = start(make_cluster, None, bug or CRASHES, bug or CRASHES)
    strong, *weak = cluster.nodes
    with send(strong, ["SET", "bad", FATAL]) as connection:
        request = crash_loop(weak)
        assert connection.receive() == "OK"

    # The operator restarts it too, so only its data directory remembers what it has applied.
    restart(cluster.nodes, request)
    wait_logged([strong], "it discards nothing")
    if bug:
        wait_logged(weak, "has discarded request")
        return
    assert_serving(cluster, bad=FATAL.encode())
    assert not any("has discarded request" in node.log() for node in cluster.nodes)


@pytest.mark.extended
def test_a_member_that_was_left_out_takes_the_state_of_the_others_and_reports_what_it_had_applied(make_cluster):
    cluster = start(make_cluster, None, CRASHES, CRASHES)
    strong, *weak = cluster.nodes
    with send(strong, ["SET", "bad", FATAL]) as connection:
        request = crash_loop(weak)
        assert connection.receive() == "OK"
    strong.terminate()

    restart(weak, f"{request}+without-1")
    assert_serving(cluster, bad=None)
    weak[0].call("SET", "after", "kept")

    strong.launch()
    assert_serving(cluster, bad=None, after=b"kept")
    assert "without this node, which had applied it" in warnings(strong)


@pytest.mark.extended
@pytest.mark.parametrize("bug", [None, "DiscardedRequestReplayed"])
def test_new_members_and_backups_do_not_replay_the_request(make_cluster, tmp_path, bug):
    place = tmp_path / "backups"
    place.mkdir()
    cluster = start(make_cluster, *[bug or CRASHES] * 3, settings=[f"backup-to={place}"])
    ship(*cluster.nodes)
    request = crash(cluster, ["SET", "bad", FATAL])
    restart(cluster.nodes, request)
    assert_serving(cluster, bad=None)
    cluster.nodes[0].call("SET", "after", "kept")

    # Neither the new member nor the restore has the bug, so they would apply the request.
    cluster.environment = {}
    if bug:
        new = cluster.add()
        eventually(lambda: "differs from that of a majority" in new.log(), "the new member diverges")
        return
    cluster.add()
    assert_serving(cluster, bad=None, after=b"kept")
    assert "copies the shard" not in cluster.nodes[-1].log()

    ship(*cluster.nodes)
    restored = make_cluster([f"discard-requests={request}"])
    code, text = run("restore", place, "--data-dir", restored.folder / "node1")
    assert code == 0, text
    restored.add(join=False)
    assert_serving(restored, bad=None, after=b"kept")


def test_a_restore_from_a_directory_that_still_has_the_entry_does_not_replay_the_request(make_cluster, tmp_path):
    cluster = start(make_cluster, CRASHES, settings=["shards=1"])
    (node,) = cluster.nodes
    request = crash(cluster, ["SET", "bad", FATAL])
    copy = shutil.copytree(node.folder, tmp_path / "copy")
    restart([node], request)
    wait_logged([node], "has discarded request")
    node.terminate()

    # This is the directory of a node that has ended between its snapshot and the purge of its log.
    shutil.copytree(node.folder / "snapshots", copy / "snapshots", dirs_exist_ok=True)
    target = make_cluster().start(1).nodes[0]
    code, text = run("restore", copy, "--into", addr(target), "--match", "*")
    assert code == 0, text
    assert target.call("KEYS", "*") == [b"before"]


@pytest.mark.extended
def test_a_node_that_cannot_prove_its_position_needs_the_consent_of_the_operator(make_cluster):
    cluster = start(make_cluster, "EntryAbortsProcess")
    (node,) = cluster.nodes
    request = crash(cluster, ["SET", "{t}a", "1"], ["SET", "{t}bad", FATAL], ["SET", "{t}b", "2"])
    assert node.log().count("--- ") <= 3, "the request is named after one more crash"

    restart([node], request)
    wait_logged([node], "append +accept-loss")
    restart([node], f"{request}+accept-loss")
    assert_serving(cluster, **{"{t}a": b"1", "{t}bad": None})


@pytest.mark.extended
@pytest.mark.shared_log
def test_a_request_that_the_kernel_kills_is_named_at_the_next_start(make_cluster):
    cluster = start(make_cluster, None, settings=[f"script-steps-max={STEPS_MAX}"])
    (node,) = cluster.nodes
    node.call("ACL", "SETUSER", "ann", "on", ">secret", "~*", "+@all")
    with send(node, ["AUTH", "ann", "secret"], ["EVAL", ENDLESS, 1, "bad"]):
        eventually(lambda: "in request" in (node.folder / "applying").read_text().partition("\n")[0], "the request is recorded")
        node.kill()

    node.launch()
    wait_logged([node], "(EVAL of user ann)")
    restart([node], named_request(node.log()))
    assert_serving(cluster, bad=None)


@pytest.mark.extended
def test_a_stuck_node_names_the_request_and_obeys_sigterm(make_cluster):
    cluster = start(make_cluster, None, settings=["enable-debug-command=yes", "appendfsync=everysec"])
    (node,) = cluster.nodes
    with send(node, ["DEBUG", "SLEEP", 3600]):
        wait_logged([node], "(DEBUG SLEEP of user default)")
        node.terminate()

    restart([node], named_request(node.log()))
    assert_serving(cluster)


@pytest.mark.extended
def test_two_requests_of_one_entry_are_discarded_in_two_rounds(make_cluster):
    cluster = start(make_cluster, CRASHES, CRASHES, CRASHES)
    first = crash(cluster, ["SET", "{t}a", FATAL], ["SET", "{t}b", "1"], ["SET", "{t}c", FATAL], ["SET", "{t}d", "2"])
    restart(cluster.nodes, first)
    second = crash_loop(cluster.nodes, known=[first])
    assert first.split(":")[0] == second.split(":")[0]

    restart(cluster.nodes, f"{first},{second}")
    assert_serving(cluster, **{"{t}a": None, "{t}b": b"1", "{t}c": None, "{t}d": b"2"})


@pytest.mark.extended
def test_a_discard_is_cancelled_by_restarting_without_the_id(make_cluster):
    cluster = start(make_cluster, CRASHES, CRASHES, CRASHES)
    request = crash(cluster, ["SET", "bad", FATAL])
    restart(cluster.nodes[:2], request)
    wait_logged(cluster.nodes[:2], "node 3 does not respond")

    for node in cluster.nodes:
        node.environment["QUORATE_INJECT_BUG"] = None
    restart(cluster.nodes, None)
    assert_serving(cluster, bad=FATAL.encode())


@pytest.mark.extended
@pytest.mark.parametrize("schedule", [["DELAY", 200], ["EVERY", 200]], ids=["once", "recurring"])
def test_a_discarded_job_fails_and_pauses_its_queue(make_cluster, schedule):
    cluster = start(make_cluster, CRASHES)
    (node,) = cluster.nodes
    request = crash(cluster, ["QADD", "{fatal-when-served}q", f"INCR {FATAL_WHEN_SERVED}", "CALL", "ID", "j", *schedule])
    assert "(INCR in a job of user default)" in node.log()

    restart([node], request)
    assert_serving(cluster, **{FATAL_WHEN_SERVED: None})
    assert "the operator has discarded" in str(node.call("QINFO", "{fatal-when-served}q", "ID", "j"))
    assert as_map(node.call("QINFO", "{fatal-when-served}q"))["paused"]
    assert FATAL_WHEN_SERVED.encode() in next(node.folder.glob("discarded-*.resp")).read_bytes()


@pytest.mark.extended
def test_a_discarded_blocked_command_consumes_nothing(make_cluster):
    cluster = start(make_cluster, CRASHES)
    (node,) = cluster.nodes
    with send(node, ["BLPOP", FATAL_WHEN_SERVED, 0]):
        eventually(lambda: node.info("clients")["blocked_clients"] == "1", "the client blocks")
        request = crash(cluster, ["RPUSH", FATAL_WHEN_SERVED, "x"])
    assert "(a blocked BLPOP of user default)" in node.log()

    restart([node], request)
    assert_serving(cluster)
    assert node.call("LRANGE", FATAL_WHEN_SERVED, 0, -1) == [b"x"]


@pytest.mark.extended
def test_a_step_of_a_two_phase_commit_gets_no_id(make_cluster):
    cluster = start(make_cluster, CRASHES, settings=["shards=4", "shard-logs=separate"])
    (node,) = cluster.nodes
    with send(node, ["MSET", *(word for n in range(20) for word in (f"key{n}", FATAL))]):
        eventually(lambda: not node.alive, "the node crashes")
    reap([node])
    assert "which cannot be discarded" in node.log() and named_request(node.log()) is None


@pytest.mark.extended
def test_a_witness_needs_no_id(make_cluster):
    cluster = start(make_cluster, CRASHES)
    cluster.add().wait_answers()
    witness = cluster.add("--role", "witness")
    eventually(lambda: list(cluster.nodes[0].roles().values()).count("learner") == 0 and witness.status()["ready"], "all three vote")
    data_nodes = cluster.others(witness)
    request = crash(cluster, ["SET", "bad", FATAL], nodes=data_nodes)

    restart(data_nodes, request)
    for node in data_nodes:
        node.wait_answers()
        assert node.call("MGET", "before", "bad") == [b"kept", None]
    eventually(lambda: list(witness.folder.rglob(".discard")), "the witness learns the barrier")


@pytest.mark.extended
def test_only_the_hosts_of_a_spread_shard_take_part(make_cluster):
    cluster = make_cluster(["shards=3", "shard-logs=separate", "shard-placement=spread", "shard-groups=2", "write-timeout=30000"])
    cluster.environment = {"QUORATE_INJECT_BUG": "EntryAbortsProcess"}
    cluster.start(4)
    require_bug(cluster.nodes[0])

    def spread_shard():
        shards = map(as_map, cluster.nodes[0].call("QUORATE", "SHARDS"))
        return next((shard for shard in shards if len(shard["nodes"]) == 3 and 4 in shard["nodes"]), None)

    shard = eventually(spread_shard, "the last node has taken over a replica", timeout=120)
    hosts = [cluster.node(number) for number in shard["nodes"]]
    key = next(key for key in map(str, range(1000)) if hosts[0].call("QUORATE", "SLOTS", "OF", key) == shard["shard"])
    hosts[0].call("MSET", "before", "kept", key, "old")
    with send(cluster.others(*hosts)[0], ["SET", key, FATAL]):
        request = crash_loop(hosts)

    restart(hosts, f"{request}+accept-loss")
    for node in cluster.nodes:
        node.wait_answers()
        assert eventually(lambda node=node: node.call("MGET", "before", key), f"{node} reads both shards") == [b"kept", b"old"]


@pytest.mark.extended
def test_a_discard_under_load_keeps_every_acknowledged_write(make_cluster):
    cluster = start(make_cluster, CRASHES, CRASHES, CRASHES)
    with Load(cluster.nodes, clients=9) as load:
        eventually(lambda: load.acknowledged() > 200, "writes flow")
        request = crash(cluster, ["SET", "bad", FATAL])
        restart(cluster.nodes, request)
        since = time.monotonic()
        eventually(lambda: load.flowing(cluster.nodes, since), "writes flow again")
        load.stop()

    assert_serving(cluster, bad=None)
    for node in cluster.nodes:
        load.assert_kept(node)


@pytest.mark.extended
@pytest.mark.shared_log
def test_a_request_that_stalls_a_parallel_run_is_named_after_a_restart(make_cluster):
    cluster = make_cluster(["cores=2", f"script-steps-max={STEPS_MAX}"])
    cluster.environment = {"QUORATE_RESTLESS": "yes"}
    (node,) = cluster.start(1).nodes
    node.call("SET", "before", "kept")
    script = node.call("SCRIPT", "LOAD", ENDLESS)
    with send(node, ["INCR", "a"], ["EVALSHA", script, 1, "bad"], ["INCR", "b"]):
        wait_logged([node], "one of several parallel requests")

    restart([node], None)
    wait_logged([node], "(EVALSHA of user default)")
    restart([node], named_request(node.log()))
    assert_serving(cluster, a=b"1", bad=None, b=b"1")


@pytest.mark.extended
@pytest.mark.slow_elections
def test_a_former_primary_reports_a_request_that_the_standby_has_discarded(make_cluster):
    cluster = make_cluster(["shard-logs=shared"])
    complaints = cluster.complaints
    cluster.complaints = lambda: [text for text in complaints() if "an injected crash" not in text]
    east = cluster.add("--region", "east")
    east.wait_answers()
    cluster.environment = {"QUORATE_INJECT_BUG": CRASHES}
    west = cluster.add("--region", "west")
    west.wait_answers()
    require_bug(west)
    confirmed(east, "SET", "before", "kept")
    assert east.call("SET", "bad", FATAL) == "OK"
    request = crash_loop([west])
    east.kill()

    restart([west], f"{request}+without-1")
    order(west, "TAKEOVER", "east")
    eventually(lambda: "has discarded request" in west.log(), "the standby discards the request")
    restart([west], None)
    east.launch()
    eventually(lambda: "have discarded a request" in east.log(), "the former primary reports the request", timeout=60)
    eventually(lambda: assert_serving(cluster, bad=None) is None, "both regions lack it", timeout=60)


def test_a_cross_shard_job_that_stalls_the_node_is_named_and_can_be_removed(make_cluster):
    cluster = make_cluster(["shards=4", "shard-logs=separate", f"script-steps-max={STEPS_MAX}"]).start(1)
    (node,) = cluster.nodes
    node.call("QADD", "jobs", f'EVAL "{ENDLESS}" 4 a b c d', "CALL", "ID", "j", "DELAY", 200)
    named = 'a command outside the log, during the cross-shard job of queue "jobs" in database 0'
    eventually(lambda: f"stuck at {named}" in node.log(), "the node names the job", timeout=60)

    node.kill()
    node.environment["QUORATE_RUN_CROSS_SHARD_JOBS"] = "no"
    node.restart()
    assert f"ended at {named}" in current_run(node)
    assert node.call("QJOB", "CANCEL", "jobs", "j") == 1

    node.call("QADD", "jobs", "MSET a 1 b 1 c 1 d 1", "CALL")
    node.call("CONFIG", "SET", "run-cross-shard-jobs", "yes")
    eventually(lambda: node.call("GET", "d") == b"1", "the next job runs")


@pytest.mark.extended
@pytest.mark.skipif(os.geteuid() != 0, reason="a small disk is mounted, which needs root")
@pytest.mark.shared_log
def test_a_discard_does_not_end_without_its_snapshot(make_cluster):
    cluster = start(make_cluster, CRASHES)
    (node,) = cluster.nodes
    node.call("SETRANGE", "large", 5_000_000, "x")
    request = crash(cluster, ["SET", "bad", FATAL])
    snapshots = node.folder / "snapshots"
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", snapshots], check=True)
    try:
        restart([node], request)
        node.dies_with = node.process.wait(60)
        assert "the snapshot after a discard has failed" in current_run(node)

        subprocess.run(["mount", "-o", "remount,size=64m", snapshots], check=True)
        restart([node], request)
        assert_serving(cluster, bad=None)
        assert node.call("STRLEN", "large") == 5_000_001
    finally:
        subprocess.run(["umount", "--lazy", snapshots], check=False)
