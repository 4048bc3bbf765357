"""Changes of layout check first that the nodes have room. One that is refused leaves no trace."""

import contextlib
import itertools
import time

import pytest
from support.backups import warnings
from support.cluster import eventually
from support.resp_client import ErrorReply, as_map

pytestmark = pytest.mark.slow_elections
GROUPS = ["shard-placement=spread", "shard-groups=2", "shards=2", "write-timeout=30000"]
MB = 1 << 20


def shards(node):
    return [as_map(shard) for shard in node.ask("QUORATE", "SHARDS")]


def layout(node):
    return node.call("CONFIG", "GET", "shard*", "replication-factor"), [(shard["nodes"], shard["slots"]) for shard in shards(node)]


def wait_moved(node):
    eventually(lambda: node.status()["slots-to-move"] == 0, "the slots have moved", timeout=90)


def fill(node, shard, megabytes, stem="k"):
    """Adds strings of 1 MB to a shard, in different slots. Returns their keys."""
    keys = (key for key in (f"{stem}{n}" for n in itertools.count()) if node.call("QUORATE", "SLOTS", "OF", key) == shard)
    keys = list(itertools.islice(keys, megabytes))
    for key in keys:
        node.call("SETRANGE", key, MB - 100, "x", timeout=60)
    return keys


def wait_counted(nodes, megabytes):
    """Until each node knows that the shards have about these sizes."""

    def is_counted(node):
        return all(abs(shard["bytes"] / MB - size) < 1.5 for shard, size in zip(shards(node), megabytes, strict=True))

    eventually(lambda: all(map(is_counted, nodes)), "the bytes are counted", timeout=60)


@pytest.fixture
def two_groups(make_cluster, tmp_path):
    """Two nodes, each the only host of one shard. Together they have more data than fits on one."""
    cluster = make_cluster([*GROUPS[1:], "replication-factor=1"])
    cluster.file = tmp_path / "quorate.conf"
    cluster.file.write_text("shard-placement spread\n")
    node = cluster.add("--config", str(cluster.file))
    node.wait_answers()
    cluster.start(2)
    eventually(lambda: sorted(shard["nodes"] for shard in shards(node)) == [[1], [2]], "each node hosts one shard", timeout=90)
    cluster.keys = [fill(node, shard, 24) for shard in (0, 1)]
    wait_counted(cluster.nodes, [24, 24])
    node.call("CONFIG", "SET", "maxmemory", "40mb")
    # Placement reads the sizes and the limit every 200 ms, and nothing shows that it has.
    time.sleep(2)
    return cluster


def test_changes_without_room_are_refused_and_leave_no_trace(two_groups):
    node = two_groups.nodes[0]
    before = layout(node)
    for command in [
        ("CONFIG", "SET", "shard-placement", "everywhere", "slowlog-max-len", 7),
        ("CONFIG", "SET", "shard-groups", 1),
        ("QUORATE", "SHARDS", 1),
        ("CONFIG", "SET", "replication-factor", 3),
        ("QUORATE", "SLOTS", "MOVE", "0-16383", "TO", 1),
        ("QUORATE", "NODE", "REMOVE", 2),
    ]:
        with pytest.raises(ErrorReply, match=r"nothing was changed: node \d would host up to \d+ MB instead of 2\d MB, and maxmemory is 40 MB"):
            node.call(*command)
    with pytest.raises(ErrorReply, match=r"nothing was changed: shard \d needs the copy on node 2"):
        node.call("QUORATE", "NODE", "DRAIN", 2)
    with node.connect() as c:
        assert "would host" in str(c.pipeline([("MULTI",), ("CONFIG", "SET", "shard-groups", 1), ("EXEC",)])[-1])
    assert layout(node) == before
    assert node.call("CONFIG", "GET", "slowlog-max-len")[1] != b"7"
    assert "drained" not in warnings(two_groups.nodes[1])

    # A cluster that is over its limit can be emptied, and then has room.
    node.call("CONFIG", "SET", "maxmemory", "20mb")
    for key in two_groups.keys[0][4:] + two_groups.keys[1][4:]:
        node.call("DEL", key)
    eventually(lambda: node.call("CONFIG", "SET", "shard-placement", "everywhere"), "the merge is accepted", timeout=60)
    wait_moved(node)
    assert node.call("DBSIZE") == 8


@pytest.mark.extended
def test_a_migration_pauses_while_its_target_has_no_room(two_groups):
    node = two_groups.nodes[0]
    node.call("CONFIG", "SET", "maxmemory", "100mb", "move-rate", "1kb", "shard-groups", 1)
    node.call("CONFIG", "SET", "maxmemory", "30mb", "move-rate", "64mb")
    eventually(lambda: any("for lack of room: node" in warnings(each) for each in two_groups.nodes), "the operator is told", timeout=60)
    assert node.status()["slots-to-move"] > 0

    node.call("CONFIG", "SET", "maxmemory", "100mb")
    wait_moved(node)
    eventually(lambda: not any("lack of room" in warnings(each) for each in two_groups.nodes), "the warning ends")
    assert node.call("DBSIZE") == 48


@pytest.mark.extended
def test_a_parameter_from_a_file_waits_for_room(two_groups):
    node = two_groups.nodes[0]
    before = layout(node)[1]
    node.terminate()
    two_groups.file.write_text("shard-placement everywhere\n")
    node.restart()
    eventually(lambda: "shard-placement everywhere waits for room: node" in warnings(node), "the operator is told", timeout=60)
    assert layout(node)[1] == before
    assert node.call("SET", "k", "v") == "OK"

    # Replicas still move meanwhile.
    spare = two_groups.add()
    spare.wait_answers()
    eventually(lambda: node.call("QUORATE", "NODE", "REMOVE", 2, timeout=60), "the spare replaces a node", timeout=90)
    two_groups.nodes[1].kill()
    eventually(lambda: sorted(shard["nodes"] for shard in shards(node)) == [[1], [spare.number]], "the spare hosts the shard", timeout=60)

    node.call("CONFIG", "SET", "maxmemory", "100mb")
    wait_moved(node)
    assert node.call("DBSIZE") == 49


@pytest.mark.extended
def test_a_new_log_gets_keys_only_on_its_own_node(two_groups):
    """The new log starts on node 1, the voter of log 0, which already hosts a group."""
    node = two_groups.nodes[0]
    node.call("CONFIG", "SET", "maxmemory", "100mb")
    two_groups.add().wait_answers()
    eventually(lambda: all(len(each.members()) == 3 for each in two_groups.nodes), "all nodes know the new one")
    # The failure detectors must have heard from it, or the log has no other node to go to.
    time.sleep(2)
    node.call("CONFIG", "SET", "shards", 6, "shard-groups", 3)

    def has_moved():
        filled = [shard["nodes"] for shard in shards(node) if shard["log"] == 3 and shard["keys"]]
        assert all(1 not in nodes for nodes in filled)
        return filled and node.status()["slots-to-move"] == 0

    eventually(has_moved, "the new group has its shards", timeout=90)
    assert node.call("DBSIZE") == 48


@pytest.mark.extended
def test_a_refused_removal_does_not_stop_the_repair_of_a_shard(make_cluster):
    cluster = make_cluster(GROUPS).start(5)

    def hosts():
        first, second = (set(shard["nodes"]) for shard in shards(cluster.nodes[0]))
        return len(first) == len(second) == 3 and len(first | second) == 5 and (first, second)

    first, second = eventually(hosts, "the groups share one node", timeout=90)
    node, kept, dead = (cluster.nodes[number - 1] for number in [*(first & second), *sorted(first - second)])
    dead.kill()
    eventually(lambda: "lack a copy" in warnings(cluster.leader()), "the leader has noticed")
    # It is refused. A leader that has heard of the dead node a moment ago replaces the other one instead.
    with contextlib.suppress(ErrorReply):
        node.call("QUORATE", "NODE", "REMOVE", kept.number, timeout=60)

    node.call("CONFIG", "SET", "replace-after", 3)
    eventually(lambda: len(now := set(shards(node)[0]["nodes"])) == 3 and dead.number not in now, "the replica is replaced", timeout=90)
