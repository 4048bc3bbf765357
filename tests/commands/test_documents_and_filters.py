"""JSON documents and filters through redis-py, with the features that need real processes. The keyspace tests cover the commands."""

import pytest
import redis
from support.active_regions import group, merge
from support.backups import now, saving, ship
from support.cluster import eventually
from support.transfer import addr, quorate
from support.two_regions import confirmed, order, start_regions

KEYS = DOCUMENT, BLOOM, CUCKOO = "document", "bloom", "home:cuckoo"
# Large enough for several pages and snapshot chunks.
ROWS = [{"id": n, "share": n / 7, "name": f"Ж{n}"} for n in range(5000)]


def client(node, protocol=3):
    return redis.Redis(*node.address, protocol=protocol, socket_timeout=60, retry=None)


def items(step):
    return [f"{step}:{n}" for n in range(200)]


def create(node):
    with client(node) as r:
        r.json().set(DOCUMENT, "$", {"steps": [], "count": 0, "rows": ROWS})
        r.bf().create(BLOOM, 0.0001, 100)
        r.cf().create(CUCKOO, 1 << 20)
    change(node, 0)


def change(node, step):
    with client(node, protocol=2 + step % 2) as r:
        r.json().arrappend(DOCUMENT, "$.steps", step)
        r.json().numincrby(DOCUMENT, "$.count", 1)
        r.bf().madd(BLOOM, *items(step))
        r.cf().insert(CUCKOO, [*items(step), "removed"])
        r.cf().delete(CUCKOO, "removed")


def check(node, steps):
    """The keys have exactly the first `steps` changes."""
    added = [item for step in range(steps) for item in items(step)]
    with client(node) as r:
        assert r.json().get(DOCUMENT) == {"steps": list(range(steps)), "count": steps, "rows": ROWS}
        for family, key in ((r.bf(), BLOOM), (r.cf(), CUCKOO)):
            assert family.mexists(key, *added, "removed", items(steps)[0]) == [1] * len(added) + [0, 0]


def test_failover_and_restart_from_a_snapshot_and_the_log(cluster):
    leader = cluster.leader()
    create(leader)
    leader.kill()
    change(cluster.leader(not_=leader), 1)
    check(leader.restart(), 2)
    leader.call("SAVE", timeout=60)
    change(leader, 2)
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        node.launch()
    for node in cluster.nodes:
        node.wait_answers()
        check(node, 3)
    cluster.assert_digests_equal()


@pytest.mark.slow_elections
def test_slot_migration(make_cluster):
    node = make_cluster(["shards=2", "shard-logs=separate"]).start(1).nodes[0]
    create(node)
    for shard in (0, 1):
        for key in KEYS:
            node.call("QUORATE", "SLOTS", "MOVE", node.call("CLUSTER", "KEYSLOT", key), "TO", shard, timeout=60)
        change(node, 1 + shard)
        eventually(lambda: node.status()["slots-to-move"] == 0, "the slots have moved", timeout=120)
        assert {node.call("QUORATE", "SLOTS", "OF", key) for key in KEYS} == {shard}
    node.kill()
    check(node.restart(), 3)


@pytest.mark.slow_elections
def test_backup_and_point_in_time_recovery(make_cluster, tmp_path):
    (node,) = saving(make_cluster(), tmp_path / "continuous")
    create(node)
    quorate("backup", "--addr", addr(node), "--to", tmp_path / "single")
    change(node, 1)
    moment = now()
    change(node, 2)
    ship(node)
    for steps, source in ((1, [tmp_path / "single"]), (2, [tmp_path / "continuous", "--time", moment])):
        node.call("FLUSHALL")
        assert "3 restored" in quorate("restore", *source, "--match", "*", "--into", addr(node))
        check(node, steps)


@pytest.mark.slow_elections
def test_a_standby_region_takes_over(make_cluster):
    (east,), (west,) = start_regions(make_cluster(), 1)
    create(east)
    change(west, 1)
    confirmed(east, "SET", "last", 1)
    east.kill()
    order(west, "TAKEOVER", "east")
    change(west, 2)
    check(west, 3)


@pytest.mark.slow_elections
def test_concurrent_changes_of_two_regions_are_merged(region):
    nodes = east, west = region("east"), region("west")
    create(east)
    group(east, west)
    merge(*nodes)
    change(west, 1)
    merge(*nodes)
    for node in nodes:
        check(node, 2)
    for node in nodes:
        node.link.cut()
    for name, node in (("east", east), ("west", west)):
        with client(node) as r:
            r.json().set(DOCUMENT, f"$.{name}", name)
            r.json().numincrby(DOCUMENT, "$.count", 10)
            for key in (BLOOM, "new"):
                r.bf().madd(key, *items(name))
    assert west.call("JSON.GET", DOCUMENT, "$.east") == b"[]"
    for node in nodes:
        node.link.heal()
    merge(*nodes)
    for node in nodes:
        with client(node) as r:
            assert r.json().get(DOCUMENT) == {"steps": [0, 1], "count": 22, "rows": ROWS, "east": "east", "west": "west"}
            for key in (BLOOM, "new"):
                assert r.bf().mexists(key, *items("east"), *items("west")) == [1] * 400
            with pytest.raises(redis.ResponseError, match="NOHOME"):
                r.cf().add("shared", "a")


@pytest.mark.slow_elections
def test_tracking_and_capture(make_cluster):
    node = make_cluster().start(1).nodes[0]
    node.call("JSON.SET", "app:d", "$", '{"n":1}')
    node.call("XCFGSET", "changes", "CAPTURE", "app:*", "VALUES")
    with node.connect(60) as reader, node.connect(60) as listener, client(node) as r:
        reader.call("CLIENT", "TRACKING", "ON", "REDIRECT", listener.call("CLIENT", "ID"))
        listener.call("SUBSCRIBE", "__redis__:invalidate")
        for (command, key, argument), write in [
            (("JSON.GET", b"app:d", "$.n"), lambda: r.json().numincrby("app:d", "$.n", 1)),
            (("BF.EXISTS", b"app:b", "a"), lambda: r.bf().add("app:b", "a")),
            (("CF.EXISTS", b"app:c", "a"), lambda: r.cf().add("app:c", "a")),
        ]:
            before = reader.call(command, key, argument)
            write()
            assert listener.receive()[2] == [key]
            [(_, captured)] = eventually(lambda: [entry for entry in r.xrange("changes") if entry[1][b"key"] == key], "it is captured")
            r.restore("copy", 0, captured[b"dump"], replace=True)
            assert node.call(command, "copy", argument) == node.call(command, key, argument) != before
