"""Backups of a spread cluster have no gap when its replicas move."""

import contextlib
import time

import pytest
from support.backups import run, ship, warnings
from support.cluster import eventually
from support.load import Load
from support.resp_client import ErrorReply
from support.shards import groups, wait_groups

# The nodes keep no log for any other reason.
SETTINGS = ["shards=6", "shard-placement=spread", "shard-groups=2", "log-keep-size=0", "write-timeout=30000"]


def add_node(cluster, through):
    """The node starts from recent snapshots."""
    for each in cluster.running:
        each.call("SAVE", timeout=60)
    cluster.add("--join", f"127.0.0.1:{through.port}", "--cluster-secret-file", str(cluster.secret_file()), join=False).wait_answers()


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
            with contextlib.suppress(ErrorReply):
                kept[0].call("QUORATE", "NODE", "DRAIN", last.number, timeout=60)
            waits = lambda: any("a replica moves when backups have" in node.log() for node in six.running)  # noqa: E731
            eventually(lambda: waits() or last.number not in groups(kept[0])[log], "the move waits, or is done")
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
