"""The CA and the cluster secret are rotated under writes, with the commands of docs/operations/tls.md."""

import re
import shutil
import signal
import ssl
import subprocess
import time
import urllib.request
from contextlib import contextmanager

import pytest
from support.cluster import HTTP_OFFSET, LOGS, REPOSITORY, binary, eventually
from support.load import Load

pytestmark = pytest.mark.slow_elections

ROTATING = "a rotation of the cluster secret is in progress"
RELOAD = "systemctl kill --signal=HUP quorate"


def steps(heading):
    """The shell blocks of a section of the page."""
    section = (REPOSITORY / "docs/operations/tls.md").read_text().split(f"## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"```sh\n(.*?)```", section, re.S)


def run(script, directory, node=None):
    """Executes a block in `directory`, as on the machine of `node`. The tests wait for the outcome themselves."""
    script = re.sub(r"^quorate ", f"{binary()} ", script, flags=re.M).replace("-o quorate ", "").replace("sleep 2", "")
    if node:
        script = script.replace("/var/lib/quorate", str(node.folder)).replace("10.0.0.1:6379", f"127.0.0.1:{node.port}")
    return subprocess.run(["sh", "-ec", script], cwd=directory, check=True, capture_output=True, text=True, timeout=60).stdout


def warnings(node):
    return str(node.info("replication"))


def restart(node):
    node.kill()
    node.restart()


def test_the_ca_and_the_secret_are_rotated_under_writes(make_cluster):
    cluster = make_cluster(["tls-cluster=yes"])
    run(steps("Clients")[0], cluster.folder)
    homes = [cluster.folder / f"home{n}" for n in (1, 2, 3)]
    for n, home in enumerate(homes, 1):
        tls = shutil.copytree(cluster.folder / "tls", home / "tls")
        files = [f"tls-cert-file={tls}/10.0.0.{n}.crt", f"tls-key-file={tls}/10.0.0.{n}.key", f"tls-ca-cert-file={tls}/ca.crt"]
        cluster.add(settings=files).wait_answers()
    cluster.wait_voters(3)
    restarted = cluster.others(cluster.leader())[0]
    writing, checked = cluster.others(restarted), 0.0

    with Load(writing, clients=2, gap=0.02) as load:

        def serves():
            since = time.monotonic()
            eventually(lambda: load.flowing(writing, since), "writes go on")

        @contextmanager
        def killing():
            """With separate logs, the killed node may lead one. Writes may then fail with UNKNOWN, but only until they flow again."""
            nonlocal checked
            assert not load.errors(since=checked)
            yield
            serves()
            if LOGS > 1:
                since, checked = checked, time.monotonic()
                assert all("-UNKNOWN" in error for error in load.errors(since=since))

        create, *changes = steps("Rotating the CA")
        run(create, cluster.folder)
        for home in homes:
            shutil.copytree(cluster.folder / "tls-new", home / "tls-new")
        for change in changes:
            assert RELOAD in change
            for node, home in zip(cluster.nodes, homes):
                loads = node.log().count("loaded the TLS files")
                run(change.replace(RELOAD, ""), home)
                node.process.send_signal(signal.SIGHUP)
                eventually(lambda node=node, loads=loads: node.log().count("loaded the TLS files") > loads, "the files are loaded")
                # New handshakes, while the nodes are at different steps.
                if node is cluster.nodes[1]:
                    with killing():
                        restart(restarted)
                # A client with the same CA file.
                context = ssl.create_default_context(cafile=home / "tls/ca.crt")
                urllib.request.urlopen(f"https://127.0.0.1:{node.port + HTTP_OFFSET}/health/live", context=context).close()
                serves()
        assert not [node for node in cluster.nodes if "its certificate" in node.log()]
        assert (homes[0] / "tls/ca.crt").read_text() == (cluster.folder / "tls-new/ca.crt").read_text()
        with pytest.raises(subprocess.CalledProcessError) as refused:
            run("quorate tls user app", homes[0])
        assert "ca.key in tls is not the key of ca.crt" in refused.value.stderr

        create, add, check, retire = steps("Rotating the cluster secret")
        run(create, cluster.folder)
        for node in cluster.nodes:
            run(add, cluster.folder, node)
        for node in cluster.nodes:
            eventually(lambda node=node: ROTATING in warnings(node), f"{node} has both secrets")
        assert ROTATING in run(check, cluster.folder, writing[0])
        for node in writing:
            run(retire, cluster.folder, node)
            eventually(lambda node=node: ROTATING not in warnings(node), f"{node} has only the new secret")
            serves()
        # It starts with both secrets, and then with a rotation that was completed while it was down. Its option names the old secret.
        with killing():
            restart(restarted)
            restarted.kill()
            run(retire, cluster.folder, restarted)
            restarted.restart()
            restart(restarted)
        assert not load.errors(since=checked)
    for node in cluster.nodes:
        load.assert_kept(node)
        assert (node.folder / "cluster-secret").read_text() == (cluster.folder / "new-secret").read_text()
        assert "does not know the secret" not in node.log()

    # The old secret admits no node.
    late = cluster.add(settings=files)
    late.dies_with = late.process.wait(30)
    assert "another cluster secret" in late.log()


def test_a_rotation_out_of_order_is_reported_and_repaired(make_cluster):
    first, second = make_cluster().start(2).nodes
    new = "the next secret of tests\n"
    (first.folder / "cluster-secret.next").write_text("too short")
    (second.folder / "cluster-secret").write_text(new)
    eventually(lambda: "has 16 to 1024 bytes" in warnings(first), "the short secret is reported")
    eventually(lambda: "has not read that secret" in warnings(second), "the skipped step is reported")
    assert second.call("SET", "k", "v") == "OK"
    (first.folder / "cluster-secret.next").unlink()

    # The second node retires the old secret before the first one has the new one. Its open connections end, too.
    (second.folder / "cluster-secret.next").write_text(new)
    eventually(lambda: "cannot connect to node 2: it has another cluster secret" in warnings(first), "the first node warns")
    (first.folder / "cluster-secret.next").write_text(new)
    eventually(lambda: "cannot connect" not in warnings(first), "the warning ends")
    second.wait_answers()


@pytest.mark.extended
def test_the_fingerprint_shows_which_nodes_have_the_same_next_secret(make_cluster):
    nodes = make_cluster().start(3).nodes
    for node, letter in zip(nodes, "aab", strict=True):
        (node.folder / "new-secret").write_text(letter * 32)
        (node.folder / "new-secret").rename(node.folder / "cluster-secret.next")

    def fingerprint(node):
        pattern = rf"node {node.number}: {ROTATING}, with the fingerprint (\w+)"
        return eventually(lambda: re.search(pattern, str(node.call("QUORATE", "STATUS"))), "the node reads the file")[1]

    first, second, third = map(fingerprint, nodes)
    assert first == second != third
