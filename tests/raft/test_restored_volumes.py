"""What an operator sees, and can do, after the volumes of some members were restored without a recovery."""

import re
import shutil

import pytest
from support.backups import run, ship, warnings
from support.cluster import eventually
from support.disk_faults import DiskFault
from support.injection import require_bug
from support.shards import groups, rows
from support.volumes import revert, start, write
from test_identity import ends

pytestmark = pytest.mark.slow_elections


def copy_running(*nodes):
    """Copies the volumes without a restart, so that the copies lack no run."""
    for node in nodes:
        node.stop()
    for node in nodes:
        shutil.copytree(node.folder, f"{node.folder}.copy")
    for node in nodes:
        node.cont()


def warns(node, text):
    return text in run("status", "--addr", f"{node.host}:{node.port}")[1]


def test_status_names_a_follower_with_a_short_log(make_cluster):
    cluster = make_cluster(["shards=1"]).start(3)
    node = cluster.others(cluster.leader())[0]
    copy_running(node)
    write(node, "later", 5)
    revert(node)
    node.launch()
    eventually(lambda: warns(cluster.others(node)[0], "comes back with less"), "status warns")


def test_a_node_that_joined_after_the_copies_is_reported_and_can_be_recovered(make_cluster):
    cluster = make_cluster(["shards=1"]).start(3)
    restored = list(cluster.nodes)
    copy_running(*restored)
    newer = cluster.add("--rejoin")
    write(newer, "later", 20)
    newer.terminate()
    revert(*restored)
    start(*restored)

    newer.launch()
    assert ends(newer) == 3
    assert list(newer.folder.glob("lost-writes-*.resp"))
    eventually(lambda: warns(restored[0], "has stopped with another history"), "status warns")

    for node in restored:
        node.kill()
    assert "has another history" in run("recover", "--data-dir", newer.folder)[1]
    code, text = run("recover", "--data-dir", newer.folder, "--accept-loss", "--yes", "--replace")
    assert code == 0, text
    start(newer)
    assert newer.call("DBSIZE") == 20


@pytest.fixture
def spread(make_cluster):
    """Two nodes that host one shard each. The volume of the second has a copy that lacks the last writes."""
    cluster = make_cluster(["shards=2", "shard-placement=spread", "shard-groups=2", "replication-factor=1"]).start(2)
    first, second = cluster.nodes

    def is_placed():
        return sorted(groups(first).values()) == [[1], [2]] and first.status()["slots-to-move"] == 0

    eventually(is_placed, "each node hosts one shard", timeout=90)
    write(first, "early", 20)
    second.kill()
    start(second)
    write(first, "early", 20)
    assert not warns(first, "has lost acknowledged writes"), "a restart loses nothing"

    # An entry of log 0 after the copy would get the node refused, so the record of its start must precede the copy.
    def is_recorded():
        return any(re.search(rb"member\.start\.2.2 \d", file.read_bytes(), re.DOTALL) for file in second.folder.glob("log/*.log"))

    eventually(is_recorded, "its start is recorded")
    copy_running(second)
    write(first, "later", 200)
    return first, second


def test_a_restored_host_of_a_spread_shard_is_reported_until_the_file_is_deleted(spread):
    first, second = spread
    revert(second)
    second.launch()
    eventually(lambda: warns(first, "has lost acknowledged writes"), "status warns")

    def is_dismissed():
        (first.folder / "lost-history").unlink(missing_ok=True)
        return not warns(first, "has lost acknowledged writes")

    eventually(is_dismissed, "the warning ends with its file")


@pytest.mark.extended
def test_a_restored_host_gets_the_users_by_itself_and_its_slots_by_a_recovery(spread, tmp_path):
    first, second = spread
    restored, other = sorted(rows(first), key=lambda row: row["nodes"] != [2])
    first.call("ACL", "SETUSER", "app", "on")
    first.call("QUORATE", "SLOTS", "MOVE", "0-16383", "TO", other["shard"])
    eventually(lambda: first.status()["slots-to-move"] == 0, "the slots have moved")
    location = tmp_path / "backups"
    location.mkdir()
    first.call("CONFIG", "SET", "backup-to", str(location))
    ship(first, second)

    # A running node would refuse the short copy of log 0.
    first.kill()
    revert(second)
    first.launch()
    second.launch()

    def lacks_only_slots():
        both = warnings(first) + warnings(second)
        return both.count(f"log {restored['log']} has lost a change of its slots") == 2 and "has other users" not in both

    eventually(lacks_only_slots, "the nodes warn of the slots, and the users are repaired", timeout=90)
    eventually(lambda: all(node.status()["backups-complete-ms"] is None for node in spread), "no time is restorable")

    assert first.call("QUORATE", "RECOVER", "ACCEPT-LOSS") == []
    eventually(lambda: not warns(first, "has lost a change"), "the warning ends")
    assert first.call("DBSIZE") == 220
    ship(first, second)
    code, text = run("restore", location, "--cluster", first.call("QUORATE", "BACKUP", "CLUSTER").decode())
    assert code == 0, text


@pytest.mark.parametrize("bug", [None, "SeenEntryForgotten"])
def test_a_restored_host_is_reported_by_a_node_that_has_restarted_too(spread, bug):
    first, second = spread

    def stored():
        return [file.read_bytes() for file in sorted(first.folder.rglob(".seen"))]

    def wait_until_stored():
        before = stored()
        eventually(lambda: first.call("DEL", *range(20)) == 0 and stored() != before, "the node has stored a later entry")

    wait_until_stored()
    first.kill()
    revert(second)
    first.environment["QUORATE_INJECT_BUG"] = bug
    start(first, second)
    require_bug(first)
    # The file keeps its entry until that is checked.
    wait_until_stored()
    assert warns(first, "has lost acknowledged writes") == (bug is None)


@pytest.mark.extended
def test_a_failed_read_of_the_seen_entry_only_delays_the_report(spread):
    first, second = spread
    (seen,) = first.folder.rglob(".seen")
    before = seen.read_bytes()
    eventually(lambda: first.call("DEL", *range(20)) == 0 and seen.read_bytes() != before, "the node has stored a later entry")
    first.kill()
    revert(second)

    fault = DiskFault(first)
    fault.fail_reads(seen)
    start(first, second)
    first.call("DEL", *range(20))
    fault.heal()
    eventually(lambda: warns(first, "has lost acknowledged writes"), "the node reports the loss")


@pytest.mark.parametrize("case", ["small", "large", "damaged"])
def test_a_history_that_no_node_can_confirm_is_not_erased(make_cluster, tmp_path, case):
    cluster = make_cluster(["shards=1", "log-keep-size=0", "follower-log-max=1mb", "segment-size=1mb"]).start(3)
    away = cluster.others(cluster.leader())[0]
    others = cluster.others(away)

    def compact(node):
        segment = max(node.folder.glob("log/*.log"))
        eventually(lambda: node.call("SET", "large", "x" * 2**21) and node.call("SAVE") and not segment.exists(), "it compacts", 90)

    compact(away)
    cluster.leader().call("SET", "early", 1)
    assert away.call("GET", "early") == b"1"
    away.terminate()
    for node in others:
        compact(node)
    for node in others:
        node.terminate()
        (node.folder / "snapshots/.history").unlink()
    start(*others)

    if case == "large":
        with (away.folder / "snapshots/sparse").open("wb") as file:
            file.truncate(2**31)
    if case == "damaged":
        for file in away.folder.glob("snapshots/*.snap"):
            file.unlink()
    away.launch()

    if case == "large":
        eventually(lambda: warns(others[0], "refuses a snapshot"), "status warns")
        assert any(b"early" in file.read_bytes() for file in away.folder.glob("log/*.log"))
        (away.folder / "lost-history").unlink()
    else:
        eventually(lambda: warns(others[0], "dropped-1 has a copy"), "status warns")
        assert any(b"early" in file.read_bytes() for file in away.folder.glob("dropped-1/log/*.log"))
    assert eventually(lambda: away.call("GET", "early"), "the node catches up") == b"1"

    if case == "small":
        code, text = run("restore", away.folder / "dropped-1", "--data-dir", tmp_path / "restored")
        assert code == 0, text
