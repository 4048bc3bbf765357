"""The released program and the one under test in one cluster, and in turn on the same folders.

    make upgrade                                    # builds the released program first, which takes minutes
    QUORATE_RELEASED=/path/to/the/released/quorate .venv/bin/pytest tests/upgrade

Nodes are replaced one by one while clients write, with retries off, and taken back the same way. Random commands of every
family go to every node of each mixture, so a command whose effect or reply (error texts, too) is another than in the
released program shows as two digests that differ: such a change has to wait for its level, see docs/reference/versions.md.

With a released version of level 6 or later, the clusters have one shard or four, and the load includes queues, locks, ONCE and a capture.
"""

import contextlib
import os
import random
import sys
import time

import pytest
from support.cluster import ENVIRONMENT, NO_FAILOVER, REPOSITORY, Cluster, eventually
from support.load import Load
from support.resp_client import ErrorReply, as_map
from support.variety import contents, send
from workers import Workers

sys.path.insert(0, str(REPOSITORY / "tests" / "golden"))

import edge_cases  # noqa: E402
import patterns  # noqa: E402

COMMANDS = 150  # of each family, on each node, after each step
# Snapshots all the time, so that both programs write and read them. A machine that is slow makes no errors.
SETTINGS = ["snapshot-log-size=1mb", "log-keep-size=256kb", "segment-size=1mb", "write-timeout=60000"]
# What clients of a node see that is stopped cleanly and started again, whatever the version.
EXPECTED = ("disconnected", "-LOADING")


@pytest.fixture(scope="session")
def released():
    """The released program."""
    path = os.environ.get("QUORATE_RELEASED")
    if not path:
        pytest.skip("needs the released program: `make upgrade`")
    assert os.access(path, os.X_OK), f"QUORATE_RELEASED={path} is no program"
    return path


@pytest.fixture(scope="session")
def released_level(released, tmp_path_factory):
    """The level at which the released binary begins a cluster. 9da9938 does not report it."""
    with Cluster(tmp_path_factory.mktemp("level")) as cluster:
        cluster.program = released
        return cluster.start(1).nodes[0].status().get("level", 5)


@pytest.fixture(params=[(1, "separate", 5), (4, "separate", 6), (4, "shared", 7)], ids=["one-shard", "four-shards", "shared-log"])
def shards(request, released_level, monkeypatch):
    count, logs, since = request.param
    if released_level < since:
        pytest.skip("the released version lacks this layout")
    monkeypatch.setitem(ENVIRONMENT, "QUORATE_SHARD_LOGS", logs)
    return count


def start_released(make_cluster, released, shards, *settings):
    cluster = make_cluster([*SETTINGS, *settings, *[f"shards={shards}"] * (shards > 1)])
    cluster.program = released
    first = cluster.start(3).nodes[0]
    eventually(lambda: shards == 1 or first.status()["slots-to-move"] == 0, "all shards have their slots")
    return cluster


def workers_for(cluster, released_level):
    return Workers(cluster.nodes) if released_level >= 6 else contextlib.nullcontext()


class Mixture:
    """A cluster whose nodes are replaced under load."""

    def __init__(self, cluster, load, workers=None):
        self.cluster, self.load, self.workers, self.step = cluster, load, workers, 0

    def replace(self, node, program):
        """Stops a node cleanly, starts `program` (`None`: the one under test) on its folder, and has it lead."""
        began = time.monotonic()
        node.terminate()
        node.program = program
        node.restart()
        self.cluster.wait_voters(3)
        eventually(lambda: self.lead(node), f"{node} leads")
        again = time.monotonic()
        eventually(lambda: self.load.flowing(None, again), "all clients write")
        if self.workers:
            self.workers.wait_for_a_round()
        self.step += 1
        self.send_everything()
        errors = self.load.errors(self.cluster.others(node), since=began)
        errors += [e for e in self.load.errors([node], since=began) if not e.split(": ", 1)[1].startswith(EXPECTED)]
        assert not errors, f"{len(errors)} errors when {node} was replaced: {errors[:5]}"

    def lead(self, node):
        if self.cluster.leader() is not node:
            node.call("QUORATE", "FAILOVER", "TO", node.number)
        return self.cluster.leader() is node

    def send_everything(self):
        """Commands of all families, in a database of their own for each node."""
        for node in self.cluster.nodes:
            send(node, node.number, f"{self.step} {node.number}", COMMANDS)

    @contextlib.contextmanager
    def clients_paused(self):
        clients = ([self.load] if self.load else []) + (self.workers.workers if self.workers else [])
        for client in clients:
            client.is_paused = True
        yield
        for client in clients:
            client.is_paused = False

    def compare(self):
        """Digests are comparable only at one index, and under load a slow node never has that of the others."""
        with self.clients_paused():
            self.cluster.wait_caught_up()
            self.cluster.assert_digests_equal()
            seen = {}
            for node in self.cluster.nodes:
                index, digest = node.full_digest()
                seen.setdefault(index, set()).add(digest)
        assert all(len(digests) == 1 for digests in seen.values()), seen


def test_nodes_are_upgraded_one_by_one_and_taken_back(make_cluster, released, released_level, shards, figures):
    cluster = start_released(make_cluster, released, shards)
    with Load(cluster.nodes, clients=12, value=lambda n: f"{n}:" + "x" * 300) as load, workers_for(cluster, released_level) as workers:
        mixture = Mixture(cluster, load, workers)
        for program in (None, released):
            for node in random.sample(cluster.nodes, 3):
                mixture.replace(node, program)
                mixture.compare()
    for node in cluster.nodes:
        load.assert_kept(node)
    mixture.compare()
    figures(acknowledged=load.acknowledged(), lost=0)


def test_a_released_cluster_is_upgraded_and_gets_shards_under_load(make_cluster, released, released_level, shards, figures):
    cluster = start_released(make_cluster, released, shards)
    first = cluster.nodes[0]
    with Load(cluster.nodes, clients=12, value=lambda n: f"{n}:" + "x" * 300) as load, workers_for(cluster, released_level) as workers:
        mixture = Mixture(cluster, load, workers)
        for node in cluster.nodes:
            mixture.replace(node, None)
            if released_level < 6:
                with pytest.raises(ErrorReply, match="UPGRADE NOW"):
                    node.call("QUORATE", "SHARDS", 4)
            if node is not cluster.nodes[-1]:
                with pytest.raises(ErrorReply, match="must be started with a newer version"):
                    node.call("QUORATE", "UPGRADE", "NOW")
        began = time.monotonic()
        cluster.raise_level()
        eventually(lambda: first.call("QUORATE", "SHARDS", 4), "more shards are asked for")
        eventually(lambda: first.status()["slots-to-move"] == 0, "all shards have their slots", timeout=120)
        grown = time.monotonic()
        mixture.send_everything()
        eventually(lambda: load.flowing(None, grown), "all clients write")
        if workers:
            workers.wait_for_a_round()
        assert not load.errors(since=began)
    for node in cluster.nodes:
        load.assert_kept(node)
        assert [as_map(shard)["keys"] > 0 for shard in node.call("QUORATE", "SHARDS")] == [True] * 4
    mixture.compare()
    figures(acknowledged=load.acknowledged(), lost=0, growing_seconds=round(grown - began, 1))


def test_a_released_voter_is_not_asked_for_its_turn_with_a_large_snapshot(make_cluster, released, released_level):
    """It would close the connection."""
    if released_level >= 8:
        pytest.skip("the released version knows the request")
    cluster = start_released(make_cluster, released, 1, *NO_FAILOVER, "snapshot-log-size=32mb")
    leader = cluster.leader()
    node = cluster.others(leader)[0]
    node.terminate()
    node.program = None
    node.restart()
    node.call("CONFIG", "SET", "log-levels", "quorate_replica::transport=debug")
    before = node.info("persistence")["quorate_snapshots_written"]
    # Twice the limit would start the snapshot without a turn.
    for _ in range(80):
        leader.call("SET", "k", bytes(512 << 10), timeout=60)
    eventually(lambda: node.info("persistence")["quorate_snapshots_written"] != before, "a snapshot is written")
    assert "control connection ended" not in node.log()


def script_reaches_internal_command(node):
    """No gateway node sees the text of a job that a script adds."""
    node.call("SET", "{job}victim", 1)
    job = f'ONCE {node.call("ONCE")} 1 "\\x00gone" {{job}}victim'
    node.call("EVAL", "return redis.call('QADD', KEYS[1], ARGV[1], 'CALL')", 1, "{job}queue", job)
    eventually(lambda: node.call("QINFO", "{job}queue")[1:4:2] == [0, 0], "the job has run")
    return not node.call("EXISTS", "{job}victim")


def test_sessions_leases_and_jobs_outlast_the_upgrade(make_cluster, released, released_level, shards):
    if released_level < 6:
        pytest.skip("the released version has none")
    cluster = start_released(make_cluster, released, shards, "script-steps-max=2000000")
    old, _, new = cluster.nodes
    for line in patterns.USERS:
        old.call(*line)
    held = {name: patterns.fill(old, name) for name in ("mixed", "raised")}

    def upgrade(node):
        node.terminate()
        node.program = None
        node.restart()
        cluster.wait_voters(3)

    upgrade(new)
    patterns.resume(new, "mixed", held["mixed"], is_recent=True)
    # A released node admits what a new one refuses, and both must apply it alike.
    edge_cases.send(old, is_sharded=shards > 1)
    Mixture(cluster, None).compare()
    for node in cluster.others(new):
        upgrade(node)
    if released_level == 6:
        eventually(lambda: not script_reaches_internal_command(new), "a cluster of upgraded nodes is protected at level 6")
    cluster.raise_level()
    patterns.resume(old, "raised", held["raised"], is_recent=True)
    Mixture(cluster, None).compare()


@pytest.mark.parametrize("sender", ["released", "this"])
def test_a_node_that_was_away_for_long_gets_a_snapshot_of_the_other_program(make_cluster, released, sender):
    mine, theirs = (released, None) if sender == "released" else (None, released)
    cluster = make_cluster(SETTINGS)
    cluster.program = released  # a cluster of today's begins at a level that the released program does not know
    cluster.start(3)
    for node in cluster.nodes if mine is None else []:
        node.terminate()
        node.program = mine
        node.restart()
        cluster.wait_voters(3)
    leader = cluster.leader()
    away = cluster.others(leader)[0]
    away.terminate()
    # What the node that is away has of the log stands in the first segment.
    first = leader.folder / "log" / "00000000000000000001.log"

    def write():
        with leader.connect() as connection:
            connection.pipeline([("SET", f"key:{n}", "x" * 10_000) for n in range(100)])
        return not first.exists()

    eventually(write, "the log behind a snapshot is given up")
    away.program = theirs
    away.restart()
    cluster.wait_voters(3)
    Mixture(cluster, None).compare()
    assert int(away.info("persistence")["quorate_snapshots_installed"]) > 0, "it caught up by the log"
    away.kill()
    away.restart()
    Mixture(cluster, None).compare()


@pytest.mark.parametrize("mode", ["always", "everysec"])
def test_both_programs_take_turns_on_one_folder(make_cluster, released, mode):
    cluster = make_cluster([*SETTINGS, f"appendfsync={mode}"])
    cluster.program = released
    node = cluster.start(1).nodes[0]
    mixture = Mixture(cluster, None)
    for turn in range(6):
        mixture.step = turn
        mixture.send_everything()
        node.call("SET", f"turn{turn}", "x" * 300_000)
        before = contents(node)
        if turn % 3 == 2:
            node.kill()
        else:
            node.terminate()
        node.program = None if turn % 2 == 0 else released
        node.restart()
        assert contents(node) == before, f"turn {turn}"
    assert [node.call("STRLEN", f"turn{turn}") for turn in range(6)] == [300_000] * 6


def test_a_lost_tail_is_detected_after_a_rollback_and_a_second_upgrade(make_cluster, released):
    """The released program leaves the watermark outdated, which must neither count as damage nor stay unused (R193)."""
    cluster = make_cluster(["segment-size=1mb"])
    cluster.program = released
    node = cluster.start(1).nodes[0]
    for count, program in enumerate([None, released, None], 1):
        node.call("SET", "filler", "x" * 700_000)
        assert node.call("INCR", "n") == count
        node.kill()
        node.program = program
        node.restart()
    assert (node.call("INCR", "n"), "may lack acknowledged writes" in node.log()) == (4, False)
    node.kill()
    newest = max(node.folder.glob("log/*.log"))
    newest.unlink()
    node.launch()
    node.dies_with = node.process.wait(60)
    assert f"the log is damaged: {newest}" in node.log()


def test_a_divergence_from_a_release_is_repaired_before_the_version_is_raised(make_cluster, released, released_level):
    if released_level != 7:
        pytest.skip("the list is built for cluster version 7")
    cluster = start_released(make_cluster, released, 1)
    first, second, restored = cluster.nodes

    def upgrade(node):
        node.terminate()
        node.program, node.args = None, [*node.args, "--set", "scrub-compare-interval=1"]
        node.restart()

    def entries():
        return {repr(node.call("XRANGE", "changes", "-", "+")) for node in cluster.nodes}

    # The list keeps a chunk for each element, except on a node that loads it from a snapshot.
    first.call("EVAL", "for i = 1, 3500 do redis.call('RPUSH', KEYS[1], ARGV[1]) end", 1, "u:l", "x" * 4100)
    first.call("EVAL", "for i = 0, 3499 do redis.call('LSET', KEYS[1], i, 'done') end", 1, "u:l")
    restored.call("XCFGSET", "changes", "CAPTURE", "u:*", "VALUES")
    restored.call("SAVE")
    upgrade(restored)
    restored.call("RPUSH", "u:l", "y")
    upgrade(second)
    if cluster.leader() is first:
        first.call("QUORATE", "FAILOVER")
    eventually(lambda: restored.info("stats")["quorate_diverged_shards"] == "1", "the two upgraded nodes compare their contents")
    cluster.assert_digests_equal()
    assert len(entries()) == 2
    upgrade(first)
    eventually(lambda: "a snapshot was copied" in restored.log(), "three nodes decide")
    restored.wait_answers()
    assert (len(entries()), first.status()["level"]) == (1, 7)


def test_a_scan_continues_through_an_upgrade(make_cluster, released, shards):
    cluster = start_released(make_cluster, released, shards)
    node, keys = cluster.nodes[0], [b"key:%d" % n for n in range(500)]
    for key in keys:
        node.call("SET", key, 1)
    cursor, found = node.call("SCAN", 0)
    for member in cluster.nodes:
        member.terminate()
        member.program = None
        member.restart()
        cluster.wait_voters(3)
        cursor, page = eventually(lambda: node.call("SCAN", cursor), "the scan continues")  # noqa: B023
        found += page
    assert int(cursor) >= 2**31, "older nodes can continue it"
    cluster.raise_level()
    while cursor != b"0":
        cursor, page = node.call("SCAN", cursor)
        found += page
        assert int(cursor) < 2**31
    assert set(found) == set(keys)
