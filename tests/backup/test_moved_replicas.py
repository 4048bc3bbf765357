"""Backups of a spread cluster have no gap when its replicas move."""

import contextlib
import re
import time

import pytest
from support.backups import run, ship, warnings
from support.cluster import eventually
from support.load import Load
from support.shards import groups, rows, wait_groups

# The nodes keep no log for any other reason.
SETTINGS = ["shards=6", "shard-placement=spread", "shard-groups=2", "log-keep-size=0", "write-timeout=30000"]


def add_node(cluster, through):
    """The node starts from recent snapshots."""
    for each in cluster.running:
        each.call("SAVE", timeout=60)
    cluster.add("--join", f"127.0.0.1:{through.port}", "--cluster-secret-file", str(cluster.secret_file()), join=False).wait_answers()


def drain(node, through):
    """The reply as text, also if it is an error."""
    with through.connect(timeout=60) as connection:
        return str(connection.pipeline([("QUORATE", "NODE", "DRAIN", node.number)])[0])


def drain_and_kill(node, through):
    eventually(lambda: through.call("QUORATE", "NODE", "DRAIN", node.number, timeout=60), "the node is drained", timeout=120)
    node.kill()


@contextlib.contextmanager
def failing(location):
    away = location.rename(location.with_name("away"))
    location.touch()
    yield
    location.unlink()
    away.rename(location)


def assert_no_gap(cluster, location):
    ship(*cluster.running)
    code, output = run("restore", location, "--verify")
    assert code == 0, output
    assert len(list(location.glob("*.quorate.zst"))) == 1, "the first base backup is enough"
    assert not any("cannot be restored" in warnings(node) or "has discarded the log" in node.log() for node in cluster.running)


@pytest.fixture
def six(make_cluster, tmp_path):
    cluster = make_cluster(SETTINGS).start(6)
    wait_groups(cluster.nodes[0], 2)
    (tmp_path / "backups").mkdir()
    cluster.nodes[0].call("CONFIG", "SET", "backup-to", tmp_path / "backups")
    ship(*cluster.nodes)
    return cluster


@pytest.mark.extended
def test_all_nodes_of_a_group_are_replaced_before_their_log_is_shipped(six, tmp_path):
    log, numbers = max(groups(six.nodes[0]).items(), key=lambda group: sum(group[1]))
    *first, last = map(six.node, numbers)
    kept = six.others(*first, last)
    with Load(kept, clients=2, gap=0.02) as load:
        with failing(tmp_path / "backups"):
            kept[0].call("MSET", *(word for n in range(50) for word in (n, n)))
            eventually(lambda: any("nothing is saved" in warnings(node) for node in six.nodes), "the shipping node has failed", timeout=60)
            for node in first:
                add_node(six, kept[0])
                drain_and_kill(node, kept[0])

            add_node(six, kept[0])
            eventually(lambda: re.search("the backups lack|can be stopped", drain(last, kept[0])), "the copy stays, or has moved", timeout=120)
        drain_and_kill(last, kept[0])
    load.assert_kept(kept[0])
    assert_no_gap(six, tmp_path / "backups")


@pytest.mark.extended
def test_the_log_outlives_a_long_failure_of_the_location_and_of_the_shipping_node(six, tmp_path):
    (shipper,) = (node for node in six.nodes if node.status()["backups-complete-ms"])

    def write_and_compact(name):
        for n in range(40):
            shipper.call("SET", f"{name}:{n}", "x" * 200_000, timeout=60)
        for node in six.running:
            node.call("SAVE", timeout=60)

    with failing(tmp_path / "backups"):
        write_and_compact("early")
        # Every node retains one minute in any case.
        time.sleep(62)
        write_and_compact("late")
        shipper.kill()
    assert_no_gap(six, tmp_path / "backups")


@pytest.mark.extended
@pytest.mark.slow_elections
def test_drain_waits_for_unshipped_log_until_backups_are_turned_off(make_cluster, tmp_path):
    cluster = make_cluster(["shards=2", "shard-logs=separate", "shard-placement=spread"]).start(2)
    first, last = cluster.nodes
    # A witness has that log too, but does not retain it.
    witness = cluster.add("--role", "witness")

    def hosts():
        return {node for row in rows(first) if row["log"] == 1 for node in row["nodes"]}

    eventually(lambda: hosts() == {1, 2, witness.number} and first.status()["slots-to-move"] == 0, "all vote")
    (tmp_path / "backups").mkdir()
    first.call("CONFIG", "SET", "backup-to", tmp_path / "backups")
    ship(first, last)

    with failing(tmp_path / "backups"):
        first.call("MSET", "{a}", 1, "{b}", 1)
        eventually(lambda: "nothing is saved" in warnings(first) + warnings(last), "the location fails", timeout=60)
        # The new replicas start from these snapshots, without the earlier log.
        first.call("SAVE")
        last.call("SAVE")
        new = cluster.start(5).nodes[-1]

        eventually(lambda: "can be stopped" in drain(first, new), "the other old node has the log", timeout=120)
        eventually(lambda: "the backups lack" in drain(last, new), "the last copy stays", timeout=120)
        new.call("CONFIG", "SET", "backup-to", "")
        eventually(lambda: "can be stopped" in drain(last, new), "no log is needed any more", timeout=120)
