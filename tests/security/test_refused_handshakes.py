"""A refused handshake is no silence: it blocks a forced recovery, and a retired secret still carries the fencing (R92, R194, R197)."""

import contextlib
import shutil
import socketserver
import threading
import time

import pytest
from support import tls
from support.backups import run
from support.cluster import BUS_OFFSET, eventually
from support.resp_client import ErrorReply
from support.two_regions import start_regions
from support.volumes import revert

pytestmark = [pytest.mark.slow_elections, pytest.mark.extended]
EXIT_REMOVED = 3
NEW_SECRET = "the second secret of this cluster"


def start(make_cluster):
    return make_cluster(["shard-logs=shared"]).start(3).nodes


def rotate(*nodes):
    for node in nodes:
        (node.folder / "new-secret").write_text(NEW_SECRET)
        (node.folder / "new-secret").rename(node.folder / "cluster-secret.next")
        eventually(lambda node=node: "also accepts the cluster secret" in node.log(), "the next secret is read")
    for node in nodes:
        (node.folder / "cluster-secret.next").rename(node.folder / "cluster-secret")
        eventually(lambda node=node: "the cluster secret was replaced" in node.log(), "the old secret is retired")


def replace_secret_offline(node):
    """Starts the node once with the new secret. Later starts have the former command line."""
    (node.folder / "cluster-secret").unlink()
    file = node.folder.with_name("new-secret")
    file.write_text(NEW_SECRET)
    usual = list(node.args)
    node.args[usual.index("--cluster-secret-file") + 1] = str(file)
    node.restart()
    node.args = usual


def snapshot(node):
    node.terminate()
    shutil.copytree(node.folder, f"{node.folder}.copy")
    node.restart()


def accept_loss(node, *lost):
    eventually(lambda: node.call("QUORATE", "RECOVER", "ACCEPT-LOSS", *lost, timeout=90) is not None, "the recovery succeeds", timeout=90)


def assert_stops(*nodes):
    for node in nodes:
        node.dies_with = EXIT_REMOVED
        assert node.process.wait(120) == EXIT_REMOVED


@pytest.mark.parametrize("old_nodes", ["start", "run"])
def test_a_volume_from_before_a_rotation_replaces_its_cluster(make_cluster, old_nodes):
    restored, *old = nodes = start(make_cluster)
    snapshot(restored)
    rotate(*nodes)
    revert(restored)
    assert run("recover", "--data-dir", restored.folder, "--accept-loss", "--yes", "--replace")[0] == 0
    if old_nodes == "start":
        for node in old:
            node.kill()
    restored.restart()
    assert_stops(*[node.launch() if old_nodes == "start" else node for node in old])
    assert restored.call("SET", "k", "v") == "OK"


def test_a_first_node_that_is_reverted_to_before_a_rotation_stops(make_cluster):
    cluster = make_cluster(["shard-logs=shared"]).start(1)
    (first,) = cluster.nodes
    snapshot(first)
    for _ in range(2):
        cluster.add().wait_answers()
    others = cluster.others(first)
    cluster.wait_voters(3)
    rotate(*cluster.nodes)
    first.terminate()
    first.restart()
    revert(first)
    eventually(lambda: others[0].call("SET", "k", "v"), "the others serve")
    assert_stops(first.launch())
    assert others[0].call("GET", "k") == b"v"


def test_an_offline_replacement_of_the_secret_still_fences_lost_nodes(make_cluster):
    survivor, *lost = start(make_cluster)
    for node in lost:
        node.kill()
    accept_loss(survivor, 2, 3)
    survivor.terminate()
    replace_secret_offline(survivor)
    assert_stops(*[node.launch() for node in lost])

    survivor.terminate()
    assert survivor.restart().call("SET", "k", "v") == "OK", "the option may name the previous secret"


def test_a_node_that_has_missed_a_rotation_is_not_recovered_beside_its_cluster(make_cluster):
    *others, late = start(make_cluster)
    late.kill()
    rotate(*others)
    code, text = run("recover", "--data-dir", late.folder, "--accept-loss", "--yes")
    assert code == 1 and "refuses the handshake" in text, text

    def is_refused():
        with pytest.raises(ErrorReply) as refusal:
            late.call("QUORATE", "RECOVER", "ACCEPT-LOSS", 1, 2, timeout=90)
        return "refuses the handshake" in str(refusal.value)

    late.launch()
    eventually(lambda: "has another cluster secret" in str(late.status()["warnings"]), "the node runs")
    eventually(is_refused, "the recovery is refused")

    # A recovered node that meets such a cluster at its first start gives way.
    for node in (*others, late):
        node.kill()
    assert run("recover", "--data-dir", late.folder, "--accept-loss", "--yes")[0] == 0
    for node in others:
        node.launch()
    eventually(lambda: others[0].call("SET", "k", "v"), "the old cluster serves")
    late.launch().dies_with = 1
    assert late.process.wait(60) == 1 and "may have come back" in late.log()


def test_status_warns_of_a_former_member_that_cannot_be_fenced(make_cluster):
    survivor, *lost = start(make_cluster)
    survivor.kill()
    rotate(*lost)
    for node in lost:
        node.kill()
        (node.folder / "cluster-secret.retired").unlink()
    survivor.launch()
    accept_loss(survivor, 2, 3)
    for node in lost:
        node.launch()
    eventually(lambda: "cannot be fenced" in str(survivor.status()["warnings"]), "the survivor warns", timeout=90)
    assert eventually(lambda: lost[0].call("SET", "k", "v"), "without the retired secret, nothing stops them") == "OK"


def test_an_offline_recovery_is_refused_while_a_member_runs_with_tls(make_cluster, tmp_path):
    folder = tmp_path / "tls"
    tls.make(folder, "init", "localhost")
    files = [f"tls-cert-file={folder}/localhost.crt", f"tls-key-file={folder}/localhost.key", f"tls-ca-cert-file={folder}/ca.crt"]
    *others, node = make_cluster(["tls-cluster=yes", *files]).start(3).nodes
    node.terminate()
    code, text = run("recover", "--data-dir", node.folder, "--accept-loss", "--yes")
    assert code == 1 and "it requires TLS" in text, text
    for other in others:
        other.kill()
    assert run("recover", "--data-dir", node.folder, "--accept-loss", "--yes")[0] == 0
    assert node.restart().call("SET", "k", "v") == "OK"


def test_a_node_with_tls_does_not_recover_beside_members_without_it(make_cluster, tmp_path):
    folder = tmp_path / "tls"
    tls.make(folder, "init", "localhost")
    *_, node = make_cluster().start(3).nodes
    node.terminate()
    node.args += tls.settings(folder, 0, tls_cluster="yes")
    node.launch()

    def refusal():
        with pytest.raises(ErrorReply) as error:
            node.call("QUORATE", "RECOVER", "ACCEPT-LOSS", 1, 2, timeout=60)
        return "refuses the handshake" in str(error.value)

    eventually(refusal, "the node names the cause", timeout=60)


@contextlib.contextmanager
def distant_proxy(dead_node):
    """Accepts connections at the bus address of a dead node, and closes each after a long round trip."""

    class Server(socketserver.ThreadingTCPServer):
        allow_reuse_address = True

        def finish_request(self, *_):
            time.sleep(0.3)

    with Server((dead_node.host, dead_node.port + BUS_OFFSET), None) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield
        finally:
            server.shutdown()


def test_a_distant_proxy_of_a_dead_member_does_not_block_a_recovery(make_cluster, tmp_path):
    folder = tmp_path / "tls"
    tls.make(folder, "init", "localhost")
    *lost, node = make_cluster().start(3).nodes
    for member in [*lost, node]:
        member.kill()
    node.args += tls.settings(folder, 0, tls_cluster="yes")
    with distant_proxy(lost[0]), distant_proxy(lost[1]):
        node.launch()
        eventually(lambda: node.call("QUORATE", "RECOVER", "ACCEPT-LOSS", 1, 2, timeout=60), "the recovery succeeds", timeout=90)
        eventually(lambda: node.call("SET", "k", "v") == "OK", "the node serves")


def test_a_standby_that_has_missed_a_rotation_does_not_take_over(make_cluster):
    (east,), (west,) = start_regions(make_cluster(), 1)
    west.kill()
    rotate(east)
    west.launch()
    eventually(lambda: "has another cluster secret" in str(west.status()["warnings"]), "the standby runs")
    with pytest.raises(ErrorReply, match="refuses the handshake"):
        west.call("QUORATE", "REGION", "TAKEOVER", "east", timeout=90)
    assert east.call("SET", "k", "v") == "OK"
