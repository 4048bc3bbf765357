"""`quorate replay` refuses a file whose writes could take effect twice, and names the files whose writes it has not applied."""

import time

import pytest
from support.backups import run
from support.cluster import eventually
from support.two_regions import confirmed, order, start_regions

pytestmark = [pytest.mark.slow_elections, pytest.mark.extended]
PROGRESS = "quorate:lost-writes:replayed"


def replay(node, *arguments):
    return run("replay", *arguments, "--addr", f"127.0.0.1:{node.port}")


def take_over(lost, standby, name="east"):
    for node in lost:
        node.kill()
    standby.launch()
    order(standby, "TAKEOVER", name)
    standby.wait_answers()


def file_of(node):
    """Starts a node of the lost region, and returns the file that it saves."""
    node.launch()
    return eventually(lambda: list(node.folder.glob("lost-writes-*.resp")), "the node saves its lost writes")[0]


def three_and_one(make_cluster):
    """Three nodes in the primary region. The standby has one, which has all data so far and is down."""
    cluster = make_cluster(["shard-logs=shared"])
    # Nodes that join one at a time get their numbers as IDs.
    for _ in range(3):
        cluster.add("--region", "east").wait_answers()
    east = list(cluster.nodes)
    cluster.wait_voters(3)
    west = cluster.add("--region", "west")
    west.wait_answers()
    confirmed(east[0], "SET", "balance", 100)
    west.kill()
    return east, west


def write_to_all(nodes, *command):
    with nodes[0].connect(timeout=60) as connection:
        connection.call(*command)
        assert connection.call("WAIT", len(nodes) - 1, 50_000) >= len(nodes) - 1


@pytest.mark.parametrize("kind", ["queue", "stream"])
def test_acknowledged_work_needs_stopped_workers_and_waits_for_its_withheld_write(make_cluster, kind):
    (east,), (west,) = start_regions(make_cluster(), 1)
    east.call("QADD", "queue", "job")
    east.call("XADD", "stream", "1-0", "f", "v")
    confirmed(east, "XGROUP", "CREATE", "stream", "group", 0)
    west.kill()
    [[token, *_]] = east.call("QPOP", "queue", 600_000)
    ack = ("QACK", "queue", token) if kind == "queue" else ("XGROUP", "ACK", "stream", "group", "0-0", "1-0")
    with east.connect() as connection:
        connection.pipeline([("MULTI",), ("INCR", "paid"), ("SET", "last", "lost"), ack, ("EXEC",)])
    take_over([east], west)
    file = file_of(east)
    west.call("SET", "last", "newer")

    code, text = replay(west, file, "--overwrite-all")
    assert code == 1 and f"--workers-stopped: {kind} in database 0" in text and west.call("EXISTS", "paid", PROGRESS) == 0, text

    code, text = replay(west, file, "--workers-stopped")
    assert code == 1 and "it depends on write 1" in text, text
    code, text = replay(west, file, "--workers-stopped", "--overwrite", 1)
    assert code == 0 and west.call("GET", "paid") == b"1", text


def test_the_file_of_a_late_node_is_not_replayed_again(make_cluster):
    east, west = three_and_one(make_cluster)
    write_to_all(east, "INCRBY", "balance", 50)
    take_over(east, west)
    code, text = replay(west, file_of(east[0]), file_of(east[1]))
    assert code == 0 and "not needed" in text, text
    west.call("DEL", PROGRESS)

    code, text = replay(west, file_of(east[2]))
    assert code == 1 and "has covered all writes" in text and west.call("GET", "balance") == b"150", text


def test_writes_that_a_later_takeover_has_kept_are_not_replayed(make_cluster):
    east, west = three_and_one(make_cluster)
    write_to_all(east, "INCRBY", "balance", 50)
    take_over(east, west)
    file = file_of(east[0])
    east[0].kill()
    west.kill()
    # The clock orders forks that know nothing of each other.
    time.sleep(2)
    for node in east[1:]:
        node.launch()
    order(east[1], "TAKEOVER", "west")
    east[1].wait_answers()

    code, text = replay(east[1], file)
    assert code == 1 and "has kept all writes" in text and east[1].call("GET", "balance") == b"150", text


def test_a_file_of_another_branch_is_kept_and_replayed_without_the_shared_writes(make_cluster):
    east, west = three_and_one(make_cluster)
    *others, survivor = east
    write_to_all(east, "RPUSH", "orders", "shared")
    survivor.kill()
    eventually(lambda: others[0].call("SET", "balance", 100), "the other nodes serve")
    write_to_all(others, "RPUSH", "orders", "first")
    for node in others:
        node.kill()
    survivor.launch()
    lost = [node.number for node in (*others, west)]
    eventually(lambda: survivor.call("QUORATE", "RECOVER", "ACCEPT-LOSS", *lost, timeout=60), "the recovery succeeds", timeout=60)
    survivor.wait_answers()
    survivor.call("RPUSH", "orders", "second")
    survivor.kill()
    # The clock orders forks that know nothing of each other.
    time.sleep(2)
    take_over([], west)
    first = file_of(others[0])

    code, text = replay(west, first, file_of(survivor))
    assert code == 1 and f"keep {first}" in text and "not needed" not in text, text
    west.call("DEL", PROGRESS)
    code, text = replay(west, first)
    assert code == 1 and "has covered the writes 1 to 1" in text, text
    assert replay(west, first, "--skip", 1, "--allow-overlap")[0] == 0
    assert west.call("LRANGE", "orders", 0, -1) == [b"shared", b"second", b"first"]
