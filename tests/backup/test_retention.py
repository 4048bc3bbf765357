"""Backups are retained by age. Older states stay without their log, and a full directory shortens the window only after a warning."""

import os
import re
import subprocess
import time
from datetime import UTC, datetime

import pytest
from support.backups import metrics, run, saving, ship, warnings
from support.cluster import eventually

pytestmark = pytest.mark.slow_elections


def bases(place):
    return sorted(place.glob("*.quorate.zst"))


def take_base(node, place):
    before = set(bases(place))
    node.call("QUORATE", "BACKUP", "NOW")
    eventually(lambda: set(bases(place)) - before, "there is a new base backup", timeout=60)


def moment(node):
    """A time at which the present state can be restored."""
    time.sleep(1.1)
    found = datetime.now(UTC).isoformat(timespec="milliseconds")
    time.sleep(0.1)
    ship(node)
    return found


@pytest.mark.extended
def test_many_base_backups_do_not_expire_the_state_before_a_flush(make_cluster, tmp_path):
    place = tmp_path / "backups"
    (node,) = saving(make_cluster(), place)
    node.call("MSET", "a", 1, "b", 2)
    before_flush = moment(node)
    node.call("FLUSHALL")
    for _ in range(16):
        node.call("INCR", "hits")
        take_base(node, place)
    ship(node)
    assert "whole: 2 keys" in run("restore", place, "--time", before_flush)[1]


@pytest.mark.parametrize("settings", [[], pytest.param(["shards=2", "shard-logs=separate"], marks=pytest.mark.extended)])
def test_the_first_backup_of_a_day_outlives_its_log(make_cluster, tmp_path, settings):
    cluster, place = make_cluster(settings).start(1), tmp_path / "backups"
    (node,) = cluster.nodes
    place.mkdir()
    node.call("MSET", "a", 1, "b", 2, "c", 3)
    node.call("CONFIG", "SET", "backup-to", place)
    early = moment(node)
    (first,) = bases(place)
    node.call("CONFIG", "SET", "backup-window", 1, "backup-days", 1)
    node.call("FLUSHALL")

    def has_expired():
        node.call("INCR", "hits")
        take_base(node, place)
        return list(place.glob("*.start"))

    eventually(has_expired, "the log of the first backup has expired", timeout=90)
    node.call("CONFIG", "SET", "backup-window", 3600)
    ship(node)
    code, text = run("restore", place, "--verify")
    assert code == 0 and re.search(r"\d older base backups, whose log has expired", text), text

    code, text = run("restore", place, "--time", early)
    assert code == 1 and text.strip().endswith(f"name its file: {first}"), text
    assert "whole: 3 keys" in run("restore", first)[1]

    def window():
        found = metrics(node)
        return found["quorate_backups_oldest_seconds"] < found["quorate_backups_since_seconds"]

    eventually(window, "the metrics have both times")
    assert "retention: every moment since" in run("status", "--addr", f"127.0.0.1:{node.port}")[1]

    node.call("CONFIG", "SET", "backup-to", "")
    os.truncate(first, 100)
    code, text = run("restore", place, "--verify")
    assert code == 1 and first.name in text, text


@pytest.mark.extended
@pytest.mark.skipif(os.geteuid() != 0, reason="a small disk is mounted, which needs root")
def test_a_full_directory_warns_and_then_shortens_the_window(make_cluster, tmp_path):
    place = tmp_path / "disk"
    place.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=10m", "tmpfs", place], check=True)
    try:
        (node,) = make_cluster().start(1).nodes
        node.call("CONFIG", "SET", "backup-to", place)
        ship(node)
        has_warned, logs = False, set()
        for _ in range(24):
            node.call("SET", "page", os.urandom(300_000))
            take_base(node, place)
            ship(node)
            has_warned |= "MB free" in warnings(node)
            assert has_warned or logs <= set(place.glob("*.log.zst")), "the log has expired without a warning"
            logs = set(place.glob("*.log.zst"))
        eventually(lambda: metrics(node)["quorate_backups_retention_short"] == 1, "the metric is set")
        assert "expires early" in node.log() and "No space" not in node.log()
        node.call("CONFIG", "SET", "backup-to", "")
        assert "whole: 1 keys" in run("restore", place)[1]
    finally:
        subprocess.run(["umount", "--lazy", place], check=False)


@pytest.mark.extended
def test_a_node_that_was_cut_off_does_not_expire_backups_by_its_old_policy(make_cluster, tmp_path):
    cluster, place = make_cluster(), tmp_path / "backups"
    nodes = saving(cluster, place, 3)
    nodes[0].call("CONFIG", "SET", "backup-keep", 2)
    ship(*nodes)
    stale = max(nodes, key=lambda node: node.status()["backups-complete-ms"] or 0)
    others = [node for node in nodes if node is not stale]
    stale.stop()
    stopped = time.monotonic()
    eventually(lambda: others[0].ask("CONFIG", "SET", "backup-keep", 0) == "OK", "expiry is off")
    for _ in range(3):
        others[0].call("INCR", "hits")
        take_base(others[0], place)
    kept = bases(place)

    # The node checks the location every 10 seconds, so it does that as soon as it continues.
    time.sleep(max(0, stopped + 11 - time.monotonic()))
    for node in others:
        node.stop()
    stale.cont()
    time.sleep(4)
    for node in others:
        node.cont()
    assert len(kept) > 2 and set(kept) <= set(bases(place))


@pytest.mark.extended
def test_a_slow_start_keeps_the_log_that_is_not_shipped(make_cluster, tmp_path):
    place, away = tmp_path / "backups", tmp_path / "unmounted"
    (node,) = saving(make_cluster(["enable-debug-command=yes", "replay-time-max=0", "log-keep-size=1mb"]), place)
    place.rename(away)
    place.touch()
    for _ in range(16):
        node.call("SET", "page", os.urandom(500_000))
    node.call("SAVE")
    for _ in range(35):
        node.call("DEBUG", "SLEEP", 0.2)
    node.kill()
    place.unlink()
    away.rename(place)

    node.restart()
    ship(node)
    assert "has discarded the log" not in node.log()
    code, text = run("restore", place, "--verify")
    assert code == 0 and "whole: 1 keys" in text, text
