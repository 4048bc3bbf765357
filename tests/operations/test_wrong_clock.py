"""Wrong clocks and the log's time (R66). test_runbooks.py executes the commands of the runbook."""

import subprocess
import time

import pytest
from support.active_regions import SECRET, group, merge, order, refused, states
from support.clocks import DAY, HOUR, YEAR, ClockNode, log_ahead, shift
from support.cluster import PATIENCE, binary, eventually
from support.command_line import quorate
from support.endpoints import http

pytestmark = [pytest.mark.extended, pytest.mark.slow_elections]
WARNING = "the log's time is about 365 days ahead"


@pytest.fixture
def make_clock_cluster(make_cluster):
    def make(*settings):
        cluster = make_cluster(settings)
        cluster.node_class = ClockNode
        return cluster

    return make


def warnings(node):
    return str(node.status()["warnings"])


def boot_once_ahead(node):
    node.restart_with_clock(YEAR)
    eventually(lambda: log_ahead(node) > YEAR - HOUR, "the log follows the clock")
    node.restart_with_clock(0)
    eventually(lambda: WARNING in warnings(node), "the node warns")


def restore(*line):
    """Returns the remarks."""
    done = subprocess.run([binary(), "restore", *map(str, line)], capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode == 0, done.stderr
    return done.stderr


def replace_directory(node, *options):
    """Stops a node, and starts it on a restore of its data directory."""
    node.terminate()
    old = node.folder.rename(node.folder.with_name("old"))
    remarks = restore(old, "--data-dir", node.folder, "--replace", old.with_name("cluster-secret"), *options)
    node.launch()
    return remarks


def test_silent_voters_count_against_a_jump_of_the_time(make_clock_cluster):
    cluster = make_clock_cluster("replication-factor=5")
    for _ in range(5):
        cluster.add().wait_answers()
    cluster.wait_voters(5)
    leader = cluster.leader()
    wrong, right = cluster.others(leader)[:2], cluster.others(leader)[2:]
    leader.call("SET", "session", 1, "EX", HOUR)
    shift(wrong, DAY)
    for node in right:
        node.terminate()
    # A voter counts as down when its last clock sample has expired.
    eventually(lambda: not any(leader.members()[node.number]["reachable"] for node in right), "two voters are down")
    time.sleep(1.5)
    assert eventually(lambda: log_ahead(leader), "a write succeeds") < HOUR
    assert leader.call("EXISTS", "session") == 1

    shift([leader], DAY)
    eventually(lambda: log_ahead(leader) > DAY - HOUR, "a bare majority moves the time")


def test_a_slow_reader_does_not_stop_the_time_of_a_sole_voter(make_clock_cluster):
    cluster = make_clock_cluster()
    (voter,) = cluster.start(1).nodes
    reader = cluster.add(settings=["role=reader"])
    reader.wait_answers()
    reader.restart_with_clock(-DAY)
    voter.call("SET", "key", 1)
    voter.restart_with_clock(0)
    eventually(lambda: f"the clock of node {reader.number} " in warnings(voter), "the voter warns of the reader")

    voter.call("SET", "lock", 1, "PX", 300)
    eventually(lambda: voter.call("EXISTS", "lock") == 0, "the key expires")


def test_a_log_that_is_ahead_is_reported_and_refuses_snapshot_reads(make_clock_cluster):
    (node,) = make_clock_cluster("history-keep=600").start(1).nodes
    boot_once_ahead(node)

    assert "wrong-clock.md" in warnings(node) and "the log's time is ahead" in node.log()
    quorate("check", "--addr", f"{node.host}:{node.port}", code=1)
    assert "\nquorate_log_time_ahead_seconds 315" in http(node, "/metrics")[1]
    for line in (["SNAPSHOT"], ["SNAPSHOT", "AT", "-1s"], ["AT", "-1s", "GET", "key"]):
        refused(node, "the log's time is .* ahead", "QUORATE", *line)

    node.terminate()
    assert "restore with --reset-time" in restore(node.folder)


@pytest.mark.parametrize("has_keys_file", [False, True])
def test_a_restore_of_a_data_directory_resets_the_time_of_all_logs(make_clock_cluster, tmp_path, has_keys_file):
    (node,) = make_clock_cluster("shards=3").start(1).nodes
    eventually(lambda: len({node.call("QUORATE", "SLOTS", "OF", n) for n in range(20)}) == 3, "each shard has keys")
    for n in range(20):
        node.call("SET", f"early:{n}", 1, "EX", HOUR)
    boot_once_ahead(node)
    # A transaction over all logs carries the time to each.
    node.call("MSET", *(word for n in range(20) for word in (n, n)))
    for n in range(20):
        node.call("QADD", f"queue:{n}", "job")

    keys_file = tmp_path / "keys.resp"
    remarks = replace_directory(node, "--reset-time", *(["--keys-to", keys_file] if has_keys_file else []))
    assert "is set back" in remarks and "restore with" not in remarks
    if has_keys_file:
        eventually(lambda: node.status()["leader"], "the node leads")
        with keys_file.open() as commands:
            subprocess.run(["redis-cli", "-p", str(node.port), "--pipe"], stdin=commands, check=True, timeout=PATIENCE)
    node.wait_answers()

    assert node.call("KEYS", "early:*") == []
    for n in range(20):
        assert node.call("GET", n) == str(n).encode() and node.call("QPOP", f"queue:{n}", 1000)
        assert abs(log_ahead(node, f"probe:{n}")) < HOUR
    assert "the log's time" not in warnings(node)


def test_a_region_whose_log_is_ahead_is_reset_and_joins_again(make_clock_cluster):
    """The section "Reset a region" of the runbook."""
    east, west = (make_clock_cluster(SECRET, f"region={name}", "shard-logs=shared").start(1).nodes[0] for name in ("east", "west"))
    primary = f"{east.host}:{east.port}"
    group(east, west)
    east.call("SET", "session", 1, "EX", HOUR)
    merge(east, west)
    boot_once_ahead(west)
    eventually(lambda: west.call("SET", "stuck", 1), "west writes")
    eventually(lambda: "do not reach the others" in warnings(west), "the warning names the regions")

    order(east, "TAKEOVER", "west", "FORCE")
    eventually(lambda: "lost-writes-1.resp" in warnings(west), "west has saved its writes")
    refused(west, "the log's time is .* ahead", "QUORATE", "REGION", "JOIN", primary)
    order(west, "LEAVE")
    replace_directory(west, "--reset-time")
    west.wait_answers()
    west.call("FLUSHALL")
    order(west, "JOIN", primary)
    order(east, "WRITERS", "", "east", "west")
    quorate("replay", west.folder.with_name("old") / "lost-writes-1.resp", "--addr", primary)

    eventually(lambda: west.call("SET", "new", 1), "west writes")
    for node in (east, west):
        eventually(lambda node=node: node.call("EXISTS", "session", "stuck", "new") == 3, f"{node} has all keys")
    assert states(east)["west"] == "connected" and "the log's time" not in warnings(west)
