"""Damaged files are repaired without an operator: at startup from other nodes, and by scrubbing while the node runs."""

import random
import shutil
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from support.cluster import LOGS, PATIENCE, binary, eventually
from support.endpoints import http, is_ready
from support.repair import KEYS, erase_sector, fill, place_of, restart_as_recovering_voter

SMALL_LOG = ["segment-size=1mb", "log-keep-size=0"]


def flip(path, place, mask=0x10):
    with path.open("r+b") as file:
        file.seek(place)
        byte = file.read(1)[0]
        file.seek(place)
        file.write(bytes([byte ^ mask]))


def newest_snapshot(node):
    return max(node.folder.glob("snapshots/*.snap"))


def compact(node):
    """Writes a snapshot, and waits until the log has lost its start."""
    assert node.call("SAVE") == "OK"
    eventually(lambda: not (node.folder / f"log/{1:020}.log").exists(), "the first segment is removed")
    # A request that SAVE has repeated can start a second snapshot, which would replace a file that the test damages.
    eventually(lambda: node.info("persistence")["rdb_bgsave_in_progress"] == "0", "no snapshot is being written")


def add_log(node):
    node.call("CONFIG", "SET", "shard-logs", "separate", "shards", LOGS + 1)
    eventually(lambda: len(node.ask("QUORATE", "SHARDS")) == LOGS + 1 and node.status()["slots-to-move"] == 0, "the new log has its slots")


def repairs(node):
    return int(node.info("stats")["quorate_repairs"])


def assert_whole(cluster, count=KEYS):
    """All three original members vote and have all keys."""
    cluster.wait_voters(3)
    cluster.wait_caught_up()
    assert sorted(cluster.leader().members()) == [1, 2, 3]
    for node in cluster.running:
        assert node.call("EXISTS", *(f"k:{n}" for n in range(count))) == count
    cluster.assert_digests_equal()


@pytest.fixture
def small(make_cluster):
    """Three nodes with small segments, each with about 4 MB in every log."""
    cluster = make_cluster(SMALL_LOG)
    cluster.start(3)
    fill(cluster.leader(), size=20_000 * LOGS)
    cluster.wait_caught_up()
    return cluster


def test_a_damaged_entry_is_copied_from_another_node(cluster):
    fill(cluster.leader())
    cluster.wait_caught_up()
    node = cluster.others(cluster.leader())[0]
    node.kill()
    path, at = place_of(node, b"<100>")
    flip(path, at)
    node.restart()
    assert f"{path} at byte" in node.log()
    assert "the entry was copied from" in node.log()
    assert repairs(node) == 1
    assert node.call("GET", "k:100").startswith(b"<100>")
    assert_whole(cluster)


@pytest.mark.parametrize("loss", ["sector", "segment"])
@pytest.mark.slow_elections
def test_a_log_that_cannot_be_patched_is_cut_and_sent_again(small, loss):
    node, term = small.others(small.leader())[0], small.terms()
    node.kill()
    path, _ = place_of(node, b"<100>")
    if loss == "segment":
        path.unlink()
    else:
        erase_sector(node, b"<100>")
    node.restart()
    assert "the log was cut there" in node.log()
    assert (node.folder / "quarantine" / path.name).exists() == (loss == "sector")
    assert_whole(small)
    assert small.terms() == term
    eventually(lambda: is_ready(node) and node.status()["failures-to-spare"] == 1, "it has caught up")
    assert "this node does not vote until" in node.log()
    small.leader().kill()
    small.leader()
    assert node.call("SET", "after", "failover") == "OK"


def test_a_recovering_voter_is_not_ready_and_is_no_failure_to_spare(small):
    node = small.others(small.leader())[0]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0quorate-{node.port}")
        node.environment["NOTIFY_SOCKET"] = f"@quorate-{node.port}"
        restart_as_recovering_voter(node, b"<100>")
        eventually(lambda: http(node, "/health/serving")[0] == 503, "it does not count as serving")
        with pytest.raises(BlockingIOError):
            systemd.recv(100, socket.MSG_DONTWAIT)


@pytest.mark.separate_logs
def test_voters_that_have_recovered_from_a_cut_log_elect_the_leader_of_a_new_log(small):
    for node in small.nodes[1:]:
        node.kill()
        erase_sector(node, b"<100>")
        node.restart()
        assert "the log was cut there" in node.log()
        eventually(lambda: is_ready(node), "it votes again")

    add_log(small.nodes[0])
    assert_whole(small)


@pytest.mark.separate_logs
@pytest.mark.parametrize("loss", ["entries", "watermark", "votes"])
def test_a_node_with_a_suspect_log_recovers_also_in_a_log_that_it_has_no_trace_of(small, loss):
    """The node cannot know whether its data directory is an older copy, from before it took part in that log."""
    first, node = small.nodes[0], small.nodes[2]
    node.kill()
    small.leader()
    first.call("CONFIG", "SET", "shard-logs", "separate", "shards", LOGS + 1)
    eventually(lambda: len(first.ask("QUORATE", "SHARDS")) == LOGS + 1, "the new log exists")
    if loss == "entries":
        erase_sector(node, b"<100>")
    else:
        (node.folder / "log" / loss).unlink()
    node.restart()
    assert ("the log was cut there" in node.log()) == (loss == "entries")
    eventually(lambda: is_ready(node) and len(node.ask("QUORATE", "SHARDS")) == LOGS + 1, "it votes in every log")
    doubts = [line for line in node.log().splitlines() if "may lack acknowledged writes" in line]
    assert any(f"shard={LOGS}" in line for line in doubts), doubts
    assert_whole(small)


def test_all_nodes_are_damaged_in_different_places(small):
    first, second, third = small.running
    compact(third)
    for node in (first, second, third):
        node.terminate()
    flip(*place_of(first, b"<20>"))
    flip(*place_of(second, b"<120>"))
    # The header of the record, which has the index and the term.
    path, at = place_of(second, b"<60>")
    flip(path, at - 77)
    flip(newest_snapshot(third), 100_000)
    for node in (third, second, first):
        node.launch()
    for node in (first, second, third):
        node.wait_answers()
    assert [repairs(node) for node in (first, second, third)] == [1, 2, 1]
    assert_whole(small)


@pytest.mark.parametrize("loss", ["damaged", "missing"])
def test_a_lost_snapshot_is_copied_from_another_node(small, loss):
    node = small.others(small.leader())[0]
    compact(node)
    node.kill()
    path = newest_snapshot(node)
    if loss == "damaged":
        flip(path, 20)
    else:
        path.unlink()
    node.restart()
    assert "a snapshot was copied from" in node.log()
    assert_whole(small)


def test_a_single_node_repairs_what_it_can_and_names_the_rest(make_cluster):
    node = make_cluster().add()
    node.wait_answers()
    fill(node)
    node.call("SAVE")
    node.terminate()
    for path in (newest_snapshot(node), node.folder / "identity", node.folder / "cluster-secret"):
        flip(path, 12)
    node.restart()
    assert (repairs(node), node.call("DBSIZE")) == (3, KEYS)
    node.terminate()
    path, at = place_of(node, b"<100>")
    flip(path, at)
    node.launch()
    node.dies_with = node.process.wait(PATIENCE)
    assert node.dies_with != 0
    assert f"the log is damaged: {path} at byte" in node.log()


def test_scrubbing_replaces_damaged_files_of_a_running_node(small):
    node = small.leader()
    assert node.call("SAVE") == "OK"
    node.call("SET", "last", "<last>")
    node.call("CONFIG", "SET", "scrub-rate", "1gb", "scrub-interval", "1")
    eventually(lambda: int(node.info("stats")["quorate_scrubbed_bytes"]) > KEYS * 20_000, "the files are read")
    assert repairs(node) == 0
    flip(newest_snapshot(node), 100_000)
    eventually(lambda: repairs(node) == 1, "the snapshot is replaced")
    path, at = place_of(node, b"<last>")
    flip(path, at)
    eventually(lambda: repairs(node) == 2, "the segment is removed")
    assert not path.exists()
    node.kill()
    node.restart()
    assert repairs(node) == 0
    assert_whole(small)


@pytest.mark.parametrize("part", ["log", "snapshot"])
def test_a_leader_that_cannot_read_what_a_follower_needs_repairs_it(make_cluster, part):
    cluster = make_cluster([*(SMALL_LOG if part == "snapshot" else []), "scrub-rate=1gb"])
    cluster.start(3)
    leader = cluster.leader()
    behind = cluster.others(leader)[0]
    behind.kill()
    # More than the log keeps in memory.
    fill(leader, size=100_000 * LOGS)
    if part == "snapshot":
        compact(leader)
        flip(newest_snapshot(leader), 100_000)
    else:
        # With separate logs, other nodes may lead the other shards.
        first = next(n for n in range(1, KEYS) if leader.call("QUORATE", "SLOTS", "OF", f"k:{n}") == 0)
        flip(*place_of(leader, b"<%d>v" % first))
    behind.restart()
    eventually(lambda: repairs(leader) == 1, "the leader has replaced the file")
    assert_whole(cluster)


@contextmanager
def writing(nodes):
    """Increments a counter through each node, and fails if a write fails or is lost."""
    is_done = threading.Event()

    def write(node):
        with node.connect(PATIENCE) as connection:
            count = int(connection.call("GET", f"counter:{node.number}") or 0)
            while not is_done.wait(0.002):
                count += 1
                assert connection.call("EVAL", "redis.call('SET', KEYS[2], ARGV[1]) return redis.call('INCR', KEYS[1])", "2",
                                       f"counter:{node.number}", "padding", "x" * 5000) == count

    with ThreadPoolExecutor(len(nodes)) as pool:
        writers = [pool.submit(write, node) for node in nodes]
        try:
            yield
        finally:
            is_done.set()
        for writer in writers:
            writer.result()


@pytest.mark.extended
def test_any_flipped_byte_is_repaired_under_load(make_cluster, long, figures):
    cluster = make_cluster([*SMALL_LOG, "snapshot-log-size=2mb"])
    cluster.start(3)
    fill(cluster.leader())
    chance, trials, repaired = random.Random(38), 200 if long else 8, 0
    for _ in range(trials):
        node = chance.choice(cluster.running)
        with writing(cluster.others(node)):
            chance.choice([node.kill, node.terminate])()
            contents = {path: path.read_bytes().rstrip(b"\0") for path in sorted(node.folder.rglob("*")) if path.is_file()}
            paths = [path for path, content in contents.items() if content]
            # Half of the trials hit the files that hold the data.
            path = chance.choice(chance.choice([paths, [path for path in paths if path.suffix in (".log", ".snap")]]))
            flip(path, chance.randrange(len(contents[path])), chance.randrange(1, 256))
            node.restart()
            repaired += repairs(node)
            # Only the node itself knows that it does not vote.
            eventually(lambda: all(each.status()["failures-to-spare"] == 1 for each in cluster.nodes), "the node votes again")
    assert_whole(cluster)
    figures(trials=trials, repairs=repaired)


def test_a_replica_that_differs_from_the_majority_is_copied_again(cluster):
    leader = cluster.leader()
    node = cluster.others(leader)[0]
    node.kill()
    node.environment["QUORATE_INJECT_BUG"] = "FencingTokenUnchecked"
    node.program = shutil.copy(binary(), str(cluster.folder / "quorate"))
    node.restart()
    if "BREAKS ITS PROMISES" not in node.log():
        pytest.skip("this build has no injected bugs")
    # An upgrade has replaced the file of the running binary.
    (cluster.folder / "quorate").unlink()
    (cluster.folder / "quorate").symlink_to(binary())
    leader.call("SET", "k", "right")
    with leader.connect() as connection:
        # Only that node accepts the invalid token. Followers execute a transaction only if its keys are in one log.
        connection.pipeline([("MULTI",), ("SET", "k", "wrong"), ("QACK", "{k}queue", 1), ("EXEC",)])
    eventually(lambda: "differed from the majority's; a snapshot was copied" in node.log(), "the node has restarted itself")
    node.wait_answers()
    assert (node.call("GET", "k"), repairs(node)) == (b"right", 1)
    cluster.assert_digests_equal()


def test_a_silent_divergence_is_repaired_and_its_state_can_be_restored(make_cluster):
    cluster = make_cluster(["shards=1", "scrub-compare-interval=1"]).start(3)
    leader = cluster.leader()
    node = cluster.others(leader)[0]
    key = f"diverges-on-{node.number}"
    node.kill()
    node.environment["QUORATE_INJECT_BUG"] = "SilentDivergence"
    node.restart()
    if "BREAKS ITS PROMISES" not in node.log():
        pytest.skip("this build has no injected bugs")
    leader.call("SET", key, "value")
    eventually(lambda: "differed from the majority's; a snapshot was copied" in node.log(), "the node has restarted itself")
    node.wait_answers()
    eventually(lambda: node.info("stats")["quorate_content_comparisons"] != "0", "the contents are compared again")
    assert (node.call("GET", key), repairs(node), node.info("stats")["quorate_diverged_shards"]) == (b"value", 1, "0")
    leader.call("DEL", key)
    node.kill()
    [copy] = node.folder.glob("quarantine/*.diverged")
    subprocess.run([binary(), "restore", copy, "--into", f"{leader.host}:{leader.port}", "--match", "*"], check=True, timeout=PATIENCE)
    assert leader.call("GET", key) == b"value and more"


@pytest.mark.extended
def test_a_pending_repair_survives_a_change_of_all_addresses(make_cluster):
    cluster = make_cluster(["shards=1", "scrub-compare-interval=1"]).start(3)
    first, second, node = cluster.nodes
    node.kill()
    node.environment["QUORATE_INJECT_BUG"] = "SilentDivergence"
    node.program = shutil.copy(binary(), str(cluster.folder / "quorate"))
    node.restart()
    if "BREAKS ITS PROMISES" not in node.log():
        pytest.skip("this build has no injected bugs")
    # Without its binary, the node exits instead of restarting for the repair.
    (cluster.folder / "quorate").unlink()
    first.call("SET", "diverges-on-3", "value")
    node.dies_with, node.program = node.process.wait(PATIENCE), None
    del node.environment["QUORATE_INJECT_BUG"]
    first.kill()
    second.kill()
    for each in cluster.nodes:
        each.port = next(cluster.ports)
        if each is not first:
            each.args[each.args.index("--join") + 1] = f"{first.host}:{first.port}"
        each.launch()
    node.wait_answers()
    assert (node.call("GET", "diverges-on-3"), repairs(node)) == (b"value", 1)


@pytest.mark.extended
def test_a_comparison_is_skipped_if_it_would_retain_too_much_memory(make_cluster):
    cluster = make_cluster(["shards=1", "scrub-rate=1mb", "enable-debug-command=yes"]).start(3)
    leader = cluster.leader()
    leader.call("DEBUG", "POPULATE", 100, "k", 1 << 20)
    index = leader.digest()[0]
    leader.call("CONFIG", "SET", "scrub-compare-interval", "1")
    eventually(lambda: leader.digest()[0] > index, "the comparison begins")
    # Another internal entry may have advanced the index. The scan would take 100 seconds.
    time.sleep(3)
    leader.call("DEL", *(f"k:{n}" for n in range(100)))
    eventually(lambda: all(node.info("stats")["quorate_incomplete_comparisons"] == "1" for node in cluster.nodes), "the scans end")
    assert all(node.info("stats")["quorate_diverged_shards"] == "0" for node in cluster.nodes)


@pytest.mark.extended
@pytest.mark.slow_elections
def test_a_diverged_leader_and_its_copy_do_not_outvote_the_correct_replica(make_cluster):
    cluster = make_cluster(["shards=1", "scrub-compare-interval=1", "segment-size=1mb", "log-keep-size=0", "snapshot-log-size=1mb"])
    cluster.environment = {"QUORATE_INJECT_BUG": "SilentDivergence"}
    leader = cluster.start(3).leader()
    if "BREAKS ITS PROMISES" not in leader.log():
        pytest.skip("this build has no injected bugs")
    (correct, absent), key = cluster.others(leader), f"diverges-on-{leader.number}"
    absent.kill()
    leader.call("SET", key, "value")
    # The leader keeps its log for a silent follower only for some seconds.
    for _ in range(60):
        leader.call("SET", "pad", "x" * 200_000)
        time.sleep(0.2)
    absent.restart()
    eventually(lambda: int(absent.info("stats")["quorate_content_comparisons"]) >= 4, "the copy takes part")
    assert [node.call("GET", key) for node in (absent, correct)] == [b"value and more", b"value"]
    assert correct.info("stats")["quorate_diverged_shards"] == "1"


@pytest.mark.extended
def test_a_cut_log_does_not_wait_for_a_voter_that_was_removed_in_the_lost_part(make_cluster):
    cluster = make_cluster().start(3)
    damaged, intact, removed = cluster.nodes
    fill(damaged)
    removed.kill()
    eventually(lambda: intact.call("QUORATE", "NODE", "REMOVE", removed.number, timeout=60), "it is removed")
    assert intact.call("SET", "last", 1) == "OK"

    damaged.kill()
    erase_sector(damaged, b"<100>")
    damaged.restart()
    assert "the log was cut there" in damaged.log()
    eventually(lambda: damaged.call("GET", "last") == b"1", "the two voters elect a leader")


@pytest.mark.extended
@pytest.mark.parametrize("lost", ["all entries", "the join"])
def test_two_voters_elect_a_leader_although_the_cut_log_does_not_name_the_other(make_cluster, lost):
    cluster = make_cluster().start(1)
    founder = cluster.leader()
    fill(founder)
    joined = cluster.add()
    joined.wait_answers()
    eventually(lambda: founder.call("QUORATE", "NODE", "PROMOTE", joined.number, timeout=60), "it votes")
    cluster.wait_voters(2)
    assert founder.call("SET", "last", 1) == "OK"

    damaged = founder if lost == "the join" else joined
    peers = (damaged.folder / "peers").read_text()
    # Without a running leader, an election is needed.
    for node in cluster.nodes:
        node.terminate()
    if lost == "the join":
        erase_sector(damaged, b"<100>")
    else:
        with min(damaged.folder.glob("log/*.log")).open("r+b") as file:
            file.write(bytes(8192))
    for node in cluster.nodes:
        node.launch()

    eventually(lambda: damaged.call("GET", "last") == b"1", "the two voters elect a leader")
    assert "the log was cut there" in damaged.log()
    eventually(lambda: is_ready(damaged), "it votes again")
    assert damaged.call("DBSIZE") == KEYS + 1
    assert (damaged.folder / "peers").read_text() == peers
    cluster.assert_digests_equal()
