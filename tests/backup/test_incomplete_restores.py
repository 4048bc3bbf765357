"""A restore that lacks writes says so, and a shipper that cannot make progress is replaced."""

import os
import re
import time

import pytest
from support.backups import files, following, now, run, saving, ship
from support.clocks import DAY, HOUR, ClockCluster, shift
from support.cluster import SLOW_ELECTIONS, eventually
from support.mock_s3 import Bucket, error
from support.shards import grow, rows

pytestmark = [pytest.mark.slow_elections, pytest.mark.extended]
TWO_LOGS = ["shards=2", "shard-logs=separate"]
# With two shards, these hash tags are in shard 0 and in shard 1.
FIRST, SECOND = "{b}", "{a}"


def fill(node, prefix, count):
    node.call("MSET", *(word for n in range(count) for word in (f"{prefix}{n}", n)))


def wait_for_two_logs(node):
    eventually(lambda: len(rows(node)) == 2 and node.status()["slots-to-move"] == 0, "both shards have their slots")


def set_clocks(nodes, seconds):
    shift(nodes, seconds)

    def is_followed(node):
        return abs(node.call("QUORATE", "BACKUP", "TIME")[0] / 1000 - time.time() - seconds) < HOUR / 2

    eventually(lambda: all(map(is_followed, nodes)), "all nodes follow the clocks")


def test_a_failed_read_of_a_new_shard_fails_the_restore(make_cluster, tmp_path):
    place = tmp_path / "backups"
    (node,) = saving(make_cluster(["shards=1", "shard-logs=separate"]), place)
    grow(node, 2)
    fill(node, "", 100)
    moment = now()
    node.call("SET", FIRST, 1)
    ship(node)
    node.kill()

    failures = []

    def fail_once(request, key):
        if ".shard1." in key and failures:
            return failures.pop()

    with Bucket(fail_once) as bucket:
        bucket.objects = {f"q/{path.name.removeprefix('.')}": path.read_bytes() for path in place.iterdir()}
        for target, keys in [([], 101), (["--time", moment], 100), (["--verify"], 101)]:
            assert f"whole: {keys} keys" in run("restore", "s3://bucket/q", *target, environment=bucket.environment)[1]
            failures.append(error(403, "AccessDenied"))
            code, text = run("restore", "s3://bucket/q", *target, environment=bucket.environment)
            assert code == 1 and "AccessDenied" in text and "whole" not in text, text


@pytest.mark.parametrize("has_transaction", [False, True])
def test_a_shard_whose_files_end_early_is_reported(make_cluster, tmp_path, has_transaction):
    place = tmp_path / "backups"
    (node,) = saving(make_cluster(TWO_LOGS), place)
    wait_for_two_logs(node)
    ship(node)
    head = next(place.glob(".*.head"))
    saved, old_head = set(files(place, ".log")), head.read_bytes()

    node.call("SET", SECOND, 1)
    if has_transaction:
        node.call("MSET", FIRST, 2, SECOND, 2)
    moment = now()
    node.call("SET", FIRST, 3)
    ship(node)
    node.kill()

    # The upload was interrupted after the files of shard 0.
    head.write_bytes(old_head)
    for path in set(files(place, ".shard1.")) - saved - set(files(place, ".mark")):
        path.unlink()
    code, text = run("restore", place, "--time", moment)
    assert code == 0 and text.startswith("partial: 0 keys") and "the log of shard 1 has no entry that is later than" in text, text
    assert ("shard 0 is restored without its entry" in text) == has_transaction, text
    # The CONFIG SET of `ship` is a transaction too.
    for target in ([], ["--verify"]):
        text = run("restore", place, *target)[1]
        assert text.startswith("partial:") and "shard 0 is restored without its entry" in text, text


def test_an_idle_shard_is_not_reported(make_cluster, tmp_path):
    place = tmp_path / "backups"
    (node,) = saving(make_cluster(TWO_LOGS), place)
    wait_for_two_logs(node)
    node.call("SET", SECOND, 1)
    moment = now()
    node.call("SET", FIRST, 1)

    def knows_that_it_was_idle():
        text = run("restore", place, "--time", moment)[1]
        return text.startswith("whole: 1 keys") and "has no entry" not in text

    eventually(knows_that_it_was_idle, "the head file has a later time", timeout=60)
    node.kill()
    assert "the log of shard 1 has no entry that is later than" in run("restore", place, "--time", now())[1]


def test_the_first_node_of_a_restored_spread_cluster_has_no_memory_limit(make_cluster, tmp_path):
    node = make_cluster().add(join=False)
    node.wait_answers()
    node.call("CONFIG", "SET", "shard-placement", "spread", "maxmemory", 1 << 30)
    node.call("SET", "k", 1)
    assert run("backup", "--addr", f"127.0.0.1:{node.port}", "--to", tmp_path / "backups")[0] == 0
    node.terminate()
    node.folder.rename(tmp_path / "old")

    code, text = run("restore", tmp_path / "backups", "--data-dir", node.folder)
    assert code == 0 and f"CONFIG SET maxmemory {1 << 30}" in text, text
    node.restart()
    assert node.call("CONFIG", "GET", "maxmemory") == [b"maxmemory", b"0"]


def test_follow_reports_a_node_without_a_quorum(cluster, tmp_path):
    place, source = tmp_path / "backups", cluster.leader()
    with following(source, place) as follower:
        eventually(lambda: place.exists() and files(place, ".quorate"), "the first backup is there")
        for node in cluster.others(source):
            node.kill()
        os.set_blocking(follower.stderr.fileno(), False)
        eventually(lambda: "has not reached a quorum" in follower.stderr.readline(), "it leaves the node", timeout=90)


def test_a_location_that_hangs_does_not_block_the_next_one(make_cluster, tmp_path):
    (node,) = make_cluster().start(1).nodes
    hung, healthy = tmp_path / "hung", tmp_path / "healthy"
    hung.mkdir()
    healthy.mkdir()
    # Opening a named pipe blocks, like a network mount whose server is gone.
    os.mkfifo(hung / f".{node.call('QUORATE', 'BACKUP', 'CLUSTER').decode()}.head")
    node.call("CONFIG", "SET", "backup-to", hung)
    eventually(lambda: f"ships the cluster's backups to {hung}" in node.log(), "the shipper has started")

    node.call("CONFIG", "SET", "backup-to", healthy)
    ship(node)
    assert files(healthy, ".quorate") and "abandoning it" in node.log()


def test_the_clock_of_the_shipping_node_neither_expires_nor_dates_backups(tmp_path):
    place = tmp_path / "backups"
    with ClockCluster(tmp_path, [*SLOW_ELECTIONS, "backup-days=0"]) as cluster:
        nodes = saving(cluster, place, 3)
        leader = cluster.leader()
        leader.call("SET", "early", 1)
        moment = now()

        def take_base():
            before = set(files(place, ".quorate"))
            leader.call("INCR", "hits")
            leader.call("QUORATE", "BACKUP", "NOW")
            eventually(lambda: set(files(place, ".quorate")) - before, "there is a new base backup", timeout=60)

        take_base()
        take_base()
        min(cluster.others(leader), key=lambda node: node.number).clock.shift(2 * DAY)
        # A base backup starts only after the check that follows the previous one.
        take_base()
        take_base()
        ship(*nodes)
        assert all((node.status()["backups-complete-ms"] or 0) < (time.time() + HOUR) * 1000 for node in nodes)
        assert "whole: 1 keys" in run("restore", place, "--time", moment)[1]


def test_a_restore_has_the_writes_after_a_corrected_clock(tmp_path):
    place = tmp_path / "backups"
    with ClockCluster(tmp_path, [*SLOW_ELECTIONS, *TWO_LOGS]) as cluster:
        nodes = saving(cluster, place, 3)
        node = nodes[0]
        wait_for_two_logs(node)

        set_clocks(nodes, HOUR)
        node.call("SET", SECOND, 1)
        set_clocks(nodes, 0)
        fill(node, FIRST, 100)
        fill(node, SECOND, 20)
        time.sleep(0.2)
        moment = now()
        time.sleep(0.2)
        node.call("DEL", *(f"{FIRST}{n}" for n in range(100)))
        ship(*nodes)
        assert all((other.status()["backups-complete-ms"] or 0) < (time.time() + HOUR / 2) * 1000 for other in nodes)

    position = run("restore", place, "--deletions")[1].split()[0]
    assert "whole: 121 keys" in run("restore", place, "--before", position)[1]
    code, text = run("restore", place, "--time", moment)
    assert code == 0 and "whole: 121 keys" in text and re.search("a clock was set back", text), text


def test_a_misdated_base_backup_is_replaced_once(tmp_path):
    place = tmp_path / "backups"
    with ClockCluster(tmp_path, [*SLOW_ELECTIONS, *TWO_LOGS]) as cluster:
        nodes = saving(cluster, place, 3)
        node = nodes[0]
        wait_for_two_logs(node)
        set_clocks(nodes, 3 * DAY)
        node.call("SET", SECOND, 1)
        eventually(lambda: len(files(place, ".quorate")) == 2, "a base backup has the wrong date", timeout=60)
        set_clocks(nodes, 0)

        # Shard 0 is idle, so a new base backup has the position of the misdated one.
        for _ in range(3):
            before = set(files(place, ".log"))
            node.call("INCR", SECOND)
            eventually(lambda before=before: set(files(place, ".log")) - before, "the write is shipped", timeout=60)
        assert len(files(place, ".quorate")) <= 3

        node.call("SET", FIRST, 1)
        eventually(lambda: len(files(place, ".quorate")) >= 3, "the base backup is replaced", timeout=60)
        ship(*nodes)
    assert "whole: 2 keys" in run("restore", place)[1]


def test_a_single_backup_supersedes_a_misdated_one(tmp_path):
    place = tmp_path / "backups"
    with ClockCluster(tmp_path, [*SLOW_ELECTIONS, *TWO_LOGS]) as cluster:
        nodes = cluster.start(3).nodes
        node = nodes[0]
        wait_for_two_logs(node)
        # Shard 0 is idle, so both backups have the same position in their names.
        for seconds in (HOUR, 0):
            set_clocks(nodes, seconds)
            fill(node, f"{SECOND}{seconds}:", 10)
            code, text = run("backup", "--addr", f"{node.host}:{node.port}", "--to", place)
            assert code == 0, text
    assert "whole: 20 keys" in run("restore", place)[1]


def test_an_idle_log_with_a_wrong_time_is_reported(tmp_path):
    place = tmp_path / "backups"
    with ClockCluster(tmp_path, [*SLOW_ELECTIONS, *TWO_LOGS]) as cluster:
        nodes = saving(cluster, place, 3)
        node = nodes[0]
        wait_for_two_logs(node)
        ship(*nodes)

        # The error is too small to show against the present, and the name of the file has it too.
        shift(nodes, 25)
        eventually(lambda: all(other.call("QUORATE", "BACKUP", "TIME")[0] / 1000 > time.time() + 24 for other in nodes), "the clocks are ahead")
        before = set(files(place, ".shard1."))
        node.call("SET", SECOND, 1)
        moment = now()
        eventually(lambda: set(files(place, ".shard1.")) - before, "the write is shipped", timeout=60)
        shift(nodes, -HOUR)
        eventually(lambda: any(".shard1." in path.name for path in files(place, ".setback")), "the step is recorded", timeout=60)

    code, text = run("restore", place, "--time", moment)
    assert code == 0 and (text.startswith("whole: 1 keys") or "shard 1 is restored without its entry" in text), text


def test_nothing_expires_from_a_location_that_was_not_checked(make_cluster):
    (server,) = make_cluster().start(1).nodes
    failures = []

    def fail_once(request, _):
        if "list-type" in request.query and failures:
            return failures.pop()

    with Bucket(fail_once) as bucket:
        for night in range(3):
            server.call("INCR", "nights")
            failures.extend([error(403, "AccessDenied")] * (night == 2))
            line = ["backup", "--addr", f"127.0.0.1:{server.port}", "--to", "s3://bucket/q", "--keep", 2]
            code, text = run(*line, environment=bucket.environment)
        assert code == 1 and "old backups were not removed" in text and len(bucket.keys(".quorate")) == 3, text


def test_a_value_that_is_too_large_does_not_stop_the_other_keys(make_cluster, tmp_path):
    (node,) = make_cluster(["proto-max-bulk-len=1mb"]).start(1).nodes
    address = f"127.0.0.1:{node.port}"
    for _ in range(3):
        node.call("RPUSH", "large", os.urandom(500_000))
    fill(node, "", 100)
    assert run("backup", "--addr", address, "--to", tmp_path / "backups")[0] == 0
    node.call("FLUSHALL")

    code, text = run("restore", tmp_path / "backups", "--into", address, "--match", "*")
    assert code == 1 and "100 restored" in text and "raise proto-max-bulk-len" in text, text
