"""Groups of nodes with one log each, and the loss of a group's majority."""

import collections
import json

import pytest
import redis
from cluster import eventually
from load import Load
from resp_client import ErrorReply, as_map
from test_backup import quorate

KEYS = [f"key:{n}" for n in range(300)]


def rows(node):
    return [as_map(shard) for shard in node.ask("QUORATE", "SHARDS")]


def groups(node):
    return {row["log"]: row["nodes"] for row in rows(node)}


def wait_groups(node, count):
    def is_placed():
        hosted = collections.Counter(sum(groups(node).values(), []))
        return sorted(groups(node)) == list(range(1, count + 1)) and list(hosted.values()) == [1] * 3 * count

    eventually(lambda: is_placed() and node.status()["slots-to-move"] == 0, f"there are {count} groups without a common node", timeout=90)


@pytest.fixture
def six(make_cluster):
    cluster = make_cluster(["shards=6", "shard-placement=spread", "shard-groups=2"]).start(6)
    wait_groups(cluster.nodes[0], 2)
    cluster.nodes[0].call("MSET", *(word for key in KEYS for word in (key, key)))
    cluster.wait_caught_up()
    return cluster


def losable(cluster):
    """A log, two of its nodes without which log 0 keeps its majority, and all other nodes."""
    roles = cluster.nodes[0].roles()
    log, nodes = max(groups(cluster.nodes[0]).items(), key=lambda group: sum(roles[n] == "learner" for n in group[1]))
    lost = [cluster.node(n) for n in sorted(nodes, key=lambda n: roles[n] != "learner")[:2]]
    return log, lost, cluster.others(*lost)


def test_a_second_group_takes_half_of_the_shards_under_load(make_cluster):
    cluster = make_cluster(["shards=6", "write-timeout=30000"]).start(3)
    node = cluster.nodes[0]
    with Load(cluster.nodes, clients=3, gap=0.02) as load:
        cluster.start(6)
        node.call("CONFIG", "SET", "shard-placement", "spread", "shard-groups", 2)
        wait_groups(node, 2)
    assert not load.errors()
    load.assert_kept(node)
    assert collections.Counter(row["log"] for row in rows(node)) == {1: 3, 2: 3}
    eventually(lambda: sorted(row["advertised"] for row in rows(node)) == [1, 2, 3, 4, 5, 6], "each node serves one shard")
    assert all(row["advertised"] in row["nodes"] for row in rows(node))
    client = redis.RedisCluster(host="127.0.0.1", port=node.port)
    assert all(client.set(key, key) for key in KEYS)
    applied = [row["applied"] for row in rows(node)]
    with node.connect() as connection:
        assert [connection.call("GET", key) for key in KEYS] == [key.encode() for key in KEYS]
        assert all(row["applied"] - before < len(KEYS) / 4 for row, before in zip(rows(node), applied, strict=True)), "reads write no entries"
        assert connection.pipeline([(name, key) for key in KEYS[:3] for name in ("DEL", "INCR", "GET")]) == [1, 1, b"1"] * 3
    node.call("QUORATE", "SLOTS", "MOVE", "0-16383", "TO", 5)
    eventually(lambda: node.status()["slots-to-move"] == 0, "all keys are in one group")
    assert node.call("EXISTS", *KEYS) == len(KEYS)


def test_a_group_continues_from_its_last_copy(six):
    log, lost, rest = losable(six)
    node, ids = rest[0], [each.number for each in lost]
    logs = {row["shard"]: row["log"] for row in rows(node)}
    elsewhere = next(key for key in KEYS if logs[node.call("QUORATE", "SLOTS", "OF", key)] != log)
    assert node.call("QUORATE", "RECOVER") == []
    for each in lost:
        each.kill()
    eventually(lambda: len(node.ask("QUORATE", "RECOVER")) == 1 and node.ask("APPEND", elsewhere, "") == len(elsewhere), "one log is lost")
    report = as_map(node.call("QUORATE", "RECOVER")[0])
    assert (report["log"], report["missing-voters"]) == (log, sorted(ids))
    assert [as_map(copy)["lacks-at-least"] for copy in report["copies"]] == [0]
    for wrong, why in ((ids[:1], "does not respond"), ([*ids, rest[1].number], "so it is not lost"), (["x"], "usage")):
        with pytest.raises(ErrorReply, match=why):
            node.call("QUORATE", "RECOVER", "ACCEPT-LOSS", *wrong)
    assert len(node.call("QUORATE", "RECOVER", "ACCEPT-LOSS", *ids, timeout=90)) == 1
    assert sorted(node.members()) == [each.number for each in rest]
    assert node.call("MGET", *KEYS) == [key.encode() for key in KEYS]
    eventually(lambda: node.status()["failures-to-spare"] == 1, "the group has three copies again", timeout=90)
    assert node.call("QUORATE", "RECOVER", "ACCEPT-LOSS", *ids, timeout=90) == []


def test_the_directories_of_a_spread_cluster_make_a_new_one(six, make_cluster):
    _, _, rest = losable(six)
    for node in six.nodes:
        node.kill()
    folders = [node.folder for node in rest]
    assert "NO COPY here" in quorate("recover", "--data-dir", folders[0])
    assert "--into" in quorate("recover", "--data-dir", folders[0], "--accept-loss", "--yes", code=1)
    assert sorted(map(len, json.loads(quorate("recover", "--json", "--data-dir", *folders))["copies"])) == [1, 3, 4]
    assert f"{len(KEYS)} keys" in quorate("restore", *folders)
    anew = make_cluster()
    quorate("recover", "--data-dir", *folders, "--accept-loss", "--into", anew.folder / "node1")
    node = anew.add(join=False)
    node.wait_answers()
    assert node.call("MGET", *KEYS) == [key.encode() for key in KEYS]
