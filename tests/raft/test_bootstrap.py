"""`--bootstrap`: a node creates a cluster only when every peer confirms that it has no data."""

import re

import pytest
from support.cluster import eventually


def start(cluster, ports, at, *options, peers=None, secret=None, **environment):
    """Starts the node of `ports[at]`, which names all ports in --join."""
    cluster.ports = iter([ports[at]])
    cluster.environment = {"QUORATE_FOUND": "0", **environment}
    joins = [word for peer in peers or [f"127.0.0.1:{port}" for port in ports] for word in ("--join", peer)]
    return cluster.add("--cluster-secret-file", str(secret or cluster.secret_file()), *joins, *options, join=False)


def decision(node, reason=""):
    """Waits until the node has created a cluster (True), or has logged this reason against it (False)."""
    found = eventually(lambda: re.search(f"(founding a cluster)|not creating a cluster: .*{reason}", node.log()), "a decision")
    return found[1] is not None


@pytest.mark.parametrize("bug", ["", "BootstrapWithoutPeers"])
def test_silence_is_not_consent(make_cluster, bug):
    cluster = make_cluster()
    ports = [next(cluster.ports) for _ in range(2)]
    node = start(cluster, ports, 0, "--bootstrap", **({"QUORATE_INJECT_BUG": bug} if bug else {}))
    is_created = decision(node, "has not confirmed")
    if bug and "BREAKS ITS PROMISES" not in node.log():
        pytest.skip("this build has no injected bugs")
    assert is_created == bool(bug), "only the injected bug creates a cluster"


def test_only_the_peer_itself_can_confirm(make_cluster, tmp_path):
    cluster = make_cluster()
    ports = [next(cluster.ports) for _ in range(5)]
    (tmp_path / "other").write_text("the secret of another cluster")
    start(cluster, ports[:2], 0)
    # The name leads to an empty node that is not the peer, as a stale DNS record does.
    misled = start(cluster, ports, 2, "--bootstrap", peers=[f"localhost:{ports[0]}"])
    stranger = start(cluster, ports, 3, "--bootstrap", peers=[f"127.0.0.1:{ports[0]}"], secret=tmp_path / "other")
    assert not decision(misled, f"announces 127.0.0.1:{ports[0] + 10_000}")
    assert not decision(stranger, "another cluster secret")


def test_nodes_with_one_command_line_create_one_cluster(make_cluster):
    cluster = make_cluster()
    ports = [next(cluster.ports) for _ in range(3)]
    for at in range(3):
        start(cluster, ports, at, "--bootstrap")
    cluster.wait_voters(3)
    (founder,) = [node for node in cluster.nodes if "founding a cluster" in node.log()]
    assert founder.port == min(ports)
    assert founder.call("SET", "balance", 100) == "OK"

    # Without --rejoin the lost member stays, and the node joins beside it.
    founder.kill()
    again = start(cluster, ports, ports.index(founder.port), "--bootstrap")
    assert not decision(again, "it is a member of a cluster")
    again.wait_answers()
    assert again.call("GET", "balance") == b"100" and len(again.members()) == 4
