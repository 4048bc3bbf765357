"""Data folders that a released version wrote open in this one, with all that was in them (golden/make.py made them)."""

import itertools
import json
import sys
from pathlib import Path

import pytest
from golden_archive import extract
from support.cluster import eventually, is_free
from support.fatal_requests import FATAL, crash_loop
from support.injection import require_bug

GOLDEN = Path(__file__).parent.parent / "golden"
sys.path.insert(0, str(GOLDEN))

from make import DISTANT, HOSTS, PORT, SETTINGS, look  # noqa: E402

# test_released_patterns.py opens the others.
ARCHIVES = sorted([*GOLDEN.glob("*/one-*.tar.xz"), *GOLDEN.glob("*/three-*.tar.xz")])


def lasting(keys):
    """Without those whose deadline has come since."""
    return {name: facts for name, facts in keys.items() if facts[1] < 0 or facts[1] >= DISTANT}


# All of them have the same addresses.
@pytest.mark.xdist_group("released-folders")
@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: f"{path.parent.name}-{path.name.partition('.')[0]}")
def test_a_released_folder_opens_with_all_that_was_in_it_and_goes_on(make_cluster, archive):
    # Whatever the machine does beside: all that was in the logs is carried out anew, scripts too.
    cluster = make_cluster([*SETTINGS, "write-timeout=60000"])
    extract(archive, cluster.folder)
    expected = json.loads((cluster.folder / "facts.json").read_text())
    cluster.ports = itertools.repeat(PORT)
    for number, host in enumerate(HOSTS, 1):
        if (cluster.folder / f"node{number}").exists():
            eventually(lambda: is_free(PORT, host), f"{host}:{PORT} is free")  # noqa: B023
            cluster.add(host=host)
    for node in cluster.nodes:
        node.wait_answers()
    cluster.wait_voters(len(cluster.nodes))
    for node in cluster.nodes:
        found = look(node)
        assert lasting(found.pop("keys")) == lasting(expected["keys"])
        assert found == {name: expected[name] for name in found}
    for node in cluster.nodes:
        assert node.call("DECR", "stock") == -3 - node.number
    assert cluster.nodes[0].call("LPUSH", "nobody pushes", "x") == 1, "who waited is gone"
    cluster.assert_digests_equal()
    cluster.nodes[0].terminate()
    cluster.nodes[0].restart()
    assert cluster.nodes[0].call("GET", "stock") == b"%d" % (-3 - len(cluster.nodes))


@pytest.mark.extended
@pytest.mark.xdist_group("released-folders")
@pytest.mark.parametrize("archive", sorted(GOLDEN.glob("*/one-always.tar.xz")), ids=lambda path: path.parent.name)
def test_a_request_is_discarded_at_the_cluster_version_of_each_release(make_cluster, archive):
    cluster = make_cluster([*SETTINGS, "write-timeout=60000"])
    extract(archive, cluster.folder)
    cluster.ports = itertools.repeat(PORT)
    cluster.environment = {"QUORATE_INJECT_BUG": "EntryAbortsProcess"}
    eventually(lambda: is_free(PORT, HOSTS[0]), f"{HOSTS[0]}:{PORT} is free")
    node = cluster.add(host=HOSTS[0])
    node.wait_answers()
    require_bug(node)
    level, stock = node.status()["level"], node.call("GET", "stock")
    assert level < 9

    with node.connect() as connection:
        connection.send("SET", "stock", FATAL)
        request = crash_loop([node])
    node.environment["QUORATE_DISCARD_REQUESTS"] = f"{request}+accept-loss"
    node.restart()
    assert (node.status()["level"], node.call("GET", "stock")) == (level, stock)
