"""Failed reads of log segments and of small files, and failed replacements of small files."""

import errno
import os
import subprocess

import pytest
from support.cluster import PATIENCE, binary, eventually
from support.disk_faults import DiskFault
from support.repair import fill, place_of
from support.resp_client import ErrorReply

pytestmark = pytest.mark.extended

KEYS = 30


def survivor_with_fault(make_cluster):
    """The only running node of three."""
    cluster = make_cluster().start(3)
    survivor = cluster.nodes[2]
    for node in cluster.nodes:
        node.kill()
    fault = DiskFault(survivor)
    survivor.launch()
    eventually(survivor.status, "the node has started")
    return survivor, fault


def accept_loss(node):
    return node.call("QUORATE", "RECOVER", "ACCEPT-LOSS", 1, 2, timeout=90)


def assert_fails(node, text):
    node.dies_with = 1
    assert node.process.wait(PATIENCE) == 1 and text in node.log()


def test_a_forced_recovery_survives_one_failed_fsync_of_the_directory(make_cluster):
    survivor, fault = survivor_with_fault(make_cluster)
    fault.fail_fsyncs(survivor.folder, times=1)

    def recovers():
        try:
            return accept_loss(survivor) is not None
        except ErrorReply as error:
            assert "cannot store" not in str(error)
            raise

    eventually(recovers, "the recovery succeeds", timeout=90)
    assert fault.has_ended()
    eventually(lambda: survivor.call("SET", "k", "v"), "the node serves")


def test_a_node_stops_if_it_cannot_know_its_timeline(make_cluster):
    survivor, fault = survivor_with_fault(make_cluster)
    fault.fail_fsyncs(survivor.folder)
    eventually(lambda: not survivor.alive or accept_loss(survivor), "the recovery begins", timeout=90)
    assert_fails(survivor, "identity may have changed, and the change may take effect at the next start")


def stopped_with_old_segment(make_cluster, count):
    """A cluster, its stopped last node, the fault of that node, and a place in one of its old segments."""
    cluster = make_cluster(["segment-size=1mb"]).start(count)
    node = cluster.nodes[-1]
    fill(node, KEYS, 100_000)
    node.terminate()
    segment, at = place_of(node, b"<5>v")
    return cluster, node, DiskFault(node), segment, at + 50_000


def test_the_only_copy_feeds_a_new_node_despite_a_bad_sector(make_cluster):
    cluster, node, fault, segment, at = stopped_with_old_segment(make_cluster, 1)
    node.restart()
    eventually(lambda: node.call("DBSIZE") == KEYS, "the node has replayed its log")
    fault.fail_reads(segment, at)

    new = cluster.add()
    eventually(lambda: new.call("DBSIZE") == KEYS, "the new node has all keys")
    eventually(lambda: not segment.exists(), "the segment is replaced")


def segments(node):
    return {path.name: path.read_bytes() for path in node.folder.glob("log/*.log")}


def test_a_read_error_at_the_start_cuts_nothing(make_cluster):
    _, node, fault, segment, at = stopped_with_old_segment(make_cluster, 3)
    before = segments(node)
    for place in [(segment, None), (segment, at), place_of(node, f"<{KEYS - 1}>v".encode())]:
        for error in [errno.EIO, errno.ENOMEM]:
            fault.fail_reads(*place, error=error)
            assert_fails(node.launch(), f"os error {error}")
            assert segments(node) == before

    fault.heal()
    node.restart()
    eventually(lambda: node.call("DBSIZE") == KEYS, "the node has all keys")
    assert not (node.folder / "quarantine").exists()


def test_a_read_error_in_recover_drops_nothing(make_cluster):
    _, node, fault, segment, at = stopped_with_old_segment(make_cluster, 1)
    before = segments(node)
    fault.fail_reads(segment, at)

    command = [binary(), "recover", "--data-dir", node.folder, "--accept-loss", "--yes"]
    result = subprocess.run(command, env=os.environ | fault.environment, capture_output=True, text=True, check=False, timeout=120)
    assert result.returncode == 1 and "os error 5" in result.stderr
    assert segments(node) == before

    fault.heal()
    node.restart()
    eventually(lambda: node.call("DBSIZE") == KEYS, "the node has all keys")


def test_an_unreadable_promise_fails_the_start_until_it_is_deleted(make_cluster):
    (node,) = make_cluster(["election-timeout-max=1000"]).start(1).nodes
    node.terminate()
    promise = node.folder / "lease-promise"
    DiskFault(node).fail_reads(promise)
    assert_fails(node.launch(), "delete the file")

    promise.unlink()
    node.restart()
    eventually(lambda: node.call("SET", "key", 1), "the node serves")


def test_unreadable_warnings_of_losses_fail_the_start(make_cluster):
    (node,) = make_cluster().start(1).nodes
    node.terminate()
    losses = node.folder / "lost-history"
    losses.write_text("an earlier loss\n")

    DiskFault(node).fail_reads(losses, times=1)
    assert_fails(node.launch(), "lost-history")
    node.restart()
    eventually(lambda: "an earlier loss" in str(node.status()["warnings"]), "the node warns")


def test_a_rotation_keeps_retired_secrets_that_it_cannot_read(make_cluster):
    (node,) = make_cluster().start(1).nodes
    node.terminate()
    retired = node.folder / "cluster-secret.retired"
    earlier = b"an earlier secret of this cluster\n".hex()
    retired.write_text(earlier + "\n")
    fault = DiskFault(node)
    fault.fail_reads(retired)
    node.restart()

    (node.folder / "new-secret").write_text("the next secret of this cluster")
    (node.folder / "new-secret").rename(node.folder / "cluster-secret.next")
    eventually(lambda: retired.name in str(node.status()["warnings"]), "the node warns")

    fault.heal()
    eventually(lambda: "also accepts the cluster secret" in node.log(), "the rotation continues")
    assert retired.read_text().split()[1:] == [earlier]


def test_an_unreadable_record_of_settings_drops_no_change(make_cluster, tmp_path):
    users = tmp_path / "users.acl"
    users.write_text("user app on >secret\n")
    node = make_cluster([f"aclfile={users}"]).add()
    record = node.folder / "configured"
    eventually(lambda: record.exists() and node.call("DBSIZE") == 0, "the node has recorded its settings")
    node.terminate()

    users.write_text("user app off >secret\n")
    DiskFault(node).fail_reads(record, times=1)
    assert_fails(node.launch(), "cannot read the settings of the last start")
    node.restart()
    eventually(lambda: node.call("ACL", "LIST")[0].startswith(b"user app off"), "the user is disabled")

    # Without a record, a difference is reported.
    node.terminate()
    record.write_text("")
    users.write_text("user app on >other\n")
    node.restart()
    eventually(lambda: "user app" in str(node.status()["warnings"]), "the node warns")
