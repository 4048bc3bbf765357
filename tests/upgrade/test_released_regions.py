"""Regions and recovered clusters of a release continue in this version. golden/make_regions.py made the archives, and describes them."""

import itertools

import pytest
from support.active_regions import group, refused
from support.backups import run, warnings
from support.cluster import binary, eventually, is_free
from support.group_histories import assert_both_histories_survive
from support.group_runbooks import assert_connected
from support.resp_client import as_map, encode
from support.two_regions import confirmed, order, regions
from test_rolling_upgrade import released, released_level  # noqa: F401

from test_released_patterns import PORT, SETTINGS, assert_intact, each_archive, restore, resume, start, unpack  # isort: skip (it extends the path)

import make_regions
from make_regions import region, replicate

pytestmark = pytest.mark.slow_elections


def start_regions(cluster, facts, *settings):
    cluster.ports = itertools.repeat(PORT)
    for host, name in zip(facts["hosts"], make_regions.REGIONS):
        eventually(lambda: is_free(PORT, host), f"{host}:{PORT} is free")
        cluster.add("--region", name, host=host, join=False, settings=[*make_regions.SETTINGS, *settings])
    return cluster.nodes


def assert_replays(directory, facts):
    assert restore(binary(), directory, "--before", facts["digest"][0] + 1) == facts["digest"]


@each_archive("regions/takeover", "regions/rejoined")
def test_the_former_primary_follows_and_fails_back(make_cluster, archive):
    cluster = make_cluster(SETTINGS)
    facts = unpack(archive, cluster.folder)
    assert_replays(cluster.folder / "node2", facts)
    east, west = start_regions(cluster, facts)
    west.wait_answers()
    eventually(lambda: regions(east)["east"]["role"] == "standby", "east is the standby")
    east.wait_answers()
    assert_intact(east, facts)
    assert east.call("GET", "unconfirmed") is None
    assert any(b"only in east" in file.read_bytes() for file in east.folder.glob("lost-writes-*.resp"))
    resume(west, facts, "before")
    cluster.raise_level()
    region(east, "SWITCH", "east")
    resume(east, facts, "after")
    cluster.assert_digests_equal()


@each_archive("regions/takeover", release="b60eeed")
def test_a_replay_before_version_8_records_each_request_before_it_sends_the_next(make_cluster, archive):
    cluster = make_cluster([*SETTINGS, "upgrade-after=-1"])
    east, west = start_regions(cluster, unpack(archive, cluster.folder))
    west.wait_answers()
    session = west.call("ONCE")
    confirmed(west, "SET", "paid", 0)
    east.kill()
    requests = [("ONCE", session, n, "INCR", "paid") for n in (1, 2)]
    assert [west.call(*request) for request in requests] == [1, 2]
    west.kill()
    east.launch()
    order(east, "TAKEOVER", "west")
    east.wait_answers()
    west.restart()
    (file,) = west.folder.glob("lost-writes-*")
    # A refused write would stop the requests too, if they shared its transaction.
    file.write_bytes(file.read_bytes() + encode("NOSUCH"))
    assert "unknown command" in run("replay", file, "--addr", f"{east.host}:{east.port}")[1]
    with east.connect() as connection:
        assert all("already executed" in str(reply) for reply in connection.pipeline(requests))
    assert east.status()["level"] == 7 and east.call("GET", "paid") == b"2"


@each_archive("regions/recovered")
def test_a_recovered_cluster_continues(make_cluster, archive):
    cluster = make_cluster(SETTINGS)
    facts = unpack(archive, cluster.folder)
    assert_replays(cluster.folder / "node1", facts)
    start(cluster, facts)
    (node,) = cluster.nodes
    assert_intact(node, facts)
    resume(node, facts, "before")
    cluster.raise_level()
    resume(node, facts, "after")


@each_archive("regions/partition")
def test_active_regions_merge_and_raise_their_versions_in_turn(make_cluster, archive):
    cluster = make_cluster(SETTINGS)
    facts = unpack(archive, cluster.folder)
    east, west = nodes = start_regions(cluster, facts, make_regions.SECRET)
    for node in nodes:
        node.wait_answers()
    for node in nodes:
        eventually(lambda: node.call("GET", "views") == b"222" and node.call("LLEN", "visits") == 2, "the regions have merged")
        assert node.call("GET", "address") == b"west"
        assert node.call("LRANGE", "visits", 0, -1) == sorted(node.call("HKEYS", "cart")) == [b"east", b"west"]
    eventually(lambda: "address" in [as_map(row)["key"] for row in east.call("QUORATE", "REGION", "CONFLICTS")], "the conflict is listed")
    level = east.status()["level"]
    for node in nodes:
        eventually(lambda: node.call("QUORATE", "UPGRADE", "NOW") and node.status()["level"] > level, "the version is raised")
        node.call("INCR", "views")
        if node is east:
            eventually(lambda: "west runs a lower cluster version" in warnings(east), "east warns")
            refused(east, "TRYAGAIN .* another cluster version", "QUORATE", "REGION", "WRITERS", "home:", "west")
    for node in nodes:
        replicate(node)
    eventually(lambda: [node.call("GET", "views") for node in nodes] == [b"224"] * 2, "writes of both versions have merged")
    assert eventually(lambda: west.call("QPOP", "home:mail", 1000), "the home is reachable")[0][2] == b"to Ann"
    assert west.call("LOCK", "home:other", 1000) > facts["token"]


@each_archive("regions/recovered", release="b60eeed")
def test_regions_before_version_8_notice_different_histories(make_cluster, archive):
    nodes = []
    for name in ("east", "west", "north"):
        cluster = make_cluster([make_regions.SECRET, f"region={name}", "upgrade-after=-1"])
        unpack(archive, cluster.folder / "old")
        assert run("restore", cluster.folder / "old" / "node1", "--data-dir", cluster.folder / "node1")[0] == 0
        cluster.secret_file().write_bytes((cluster.folder / "node1" / "cluster-secret").read_bytes())
        nodes += cluster.start(1).nodes
        for line in ("CONFIG SET shard-logs shared", "FLUSHALL", "FUNCTION FLUSH"):
            nodes[-1].call(*line.split())
    assert_both_histories_survive(*nodes)
    assert nodes[0].status()["level"] == 7


def test_a_group_of_the_released_binary_is_upgraded_region_by_region(make_cluster, released, released_level):  # noqa: F811
    if released_level < 7:
        pytest.skip("the released version has no active-active regions")
    clusters = [make_cluster([make_regions.SECRET, f"region={name}", "shard-logs=shared", "upgrade-after=-1"]) for name in make_regions.REGIONS]
    for cluster in clusters:
        cluster.program = released
    nodes = east, west = tuple(cluster.start(1).nodes[0] for cluster in clusters)
    group(east, west)
    assert_connected(*nodes)
    for node in reversed(nodes):
        node.terminate()
        node.program = None
        node.launch().wait_answers()
        assert_connected(*nodes)
    for cluster in clusters:
        cluster.raise_level()
        cluster.nodes[0].call("INCR", "n")
    assert_connected(*nodes)
    assert east.call("GET", "n") == west.call("GET", "n") == b"2"


@pytest.mark.extended
@each_archive("regions/recovered")
def test_a_replay_refuses_a_queue_of_a_higher_version_before_it_applies_anything(make_cluster, archive, tmp_path):
    (newer,) = make_cluster().start(1).nodes
    for name in ("cancelled", "kept"):
        newer.call("QADD", "new:jobs", "x", "ID", name)
    newer.call("QJOB", "CANCEL", "new:jobs", "cancelled")
    file = tmp_path / "lost-writes-1.resp"
    file.write_bytes(encode("INCR", "new:count") + encode("RESTORE", "new:jobs", 0, newer.call("DUMP", "new:jobs")))

    cluster = make_cluster([*SETTINGS, "upgrade-after=-1"])
    start(cluster, unpack(archive, cluster.folder))
    (node,) = cluster.nodes
    replay = ("replay", file, "--addr", f"{node.host}:{node.port}", "--overwrite-all")
    assert "write 2 needs a higher cluster version" in run(*replay)[1]
    assert node.call("EXISTS", "new:count", "new:jobs") == 0
    cluster.raise_level()
    assert run(*replay)[0] == 0
    assert node.call("EXISTS", "new:count", "new:jobs") == 2
