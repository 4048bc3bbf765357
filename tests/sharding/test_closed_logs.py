"""A cluster returns to one log without a restore, and can be split again. The simulator covers faults."""

import shutil

import pytest
from support.backups import run, ship, warnings
from support.cluster import eventually
from support.load import Load
from support.resp_client import ErrorReply, as_map
from support.two_regions import confirmed, order
from test_cores import move

pytestmark = pytest.mark.slow_elections
SEPARATE = ["shards=3", "shard-logs=separate", "write-timeout=3000"]
CLOSE = ("QUORATE", "REBALANCE", "CLOSE-LOGS")
KEYS = [f"k{n}" for n in range(60)]


def set_logs(node, mode):
    eventually(lambda: node.call("CONFIG", "SET", "shard-logs", mode), "the change is accepted")
    wanted = [0, 0, 0] if mode == "shared" else [0, 1, 2]

    def has_moved():
        return [as_map(shard)["log"] for shard in node.ask("QUORATE", "SHARDS")] == wanted and node.status()["slots-to-move"] == 0

    eventually(has_moved, f"the logs are {mode}", timeout=90)


def merge_and_close(node):
    set_logs(node, "shared")
    assert eventually(lambda: node.call(*CLOSE, timeout=60), "the logs are closed", timeout=60) == 2


def write(node, value):
    node.call("MSET", *(word for key in KEYS for word in (key, value)))


def values(node):
    return set(node.ask("MGET", *KEYS))


def restored_values(make_cluster, *source):
    cluster = make_cluster()
    code, text = run("restore", *source, "--data-dir", cluster.folder / "node1")
    assert code == 0, text
    node = cluster.add(join=False)
    node.wait_answers()
    return values(node)


def test_logs_close_while_clients_write_and_open_again_after_a_rolling_restart(make_cluster):
    cluster = make_cluster([*SEPARATE, "history-keep=600"]).start(3)
    node = cluster.nodes[0]
    write(node, "first")
    with pytest.raises(ErrorReply, match="merge the logs first"):
        node.call(*CLOSE)

    with Load(cluster.nodes, clients=3, gap=0.01) as load, node.connect(timeout=90) as one, node.connect(timeout=90) as several:
        key = next(key for key in KEYS if node.call("QUORATE", "SLOTS", "OF", key) == 2)
        token = node.call("LOCK", f"{{{key}}}lock", 1)
        moment = one.call("QUORATE", "SNAPSHOT")
        one.call("QUORATE", "SNAPSHOT", "END")
        one.send("BLPOP", f"{{{key}}}list", 0)
        several.send("BLPOP", *(f"{{{key}}}other" for key in KEYS), 0)
        node.call("SAVE")
        merge_and_close(node)

        assert node.call("LOCK", f"{{{key}}}lock", 1) > token
        node.call("RPUSH", f"{{{key}}}list", "x")
        assert one.receive()[1] == b"x"
        with pytest.raises(ConnectionError):
            several.receive()
        with pytest.raises(ErrorReply, match="TOOOLD.*logs were closed"):
            node.call("QUORATE", "AT", moment, "GET", key)
        eventually(lambda: not list(node.folder.glob("shards/*/snapshots/*")), "the files of the closed logs are deleted", timeout=60)
    assert not load.errors()
    assert node.call(*CLOSE) == 0
    assert not any(warnings(each) or "this node restarts" in each.log() for each in cluster.nodes)

    with pytest.raises(ErrorReply, match="Restart these, one at a time: 1, 2, 3"):
        node.call("CONFIG", "SET", "shard-logs", "separate")
    for each in cluster.nodes:
        each.terminate()
        each.restart()
    set_logs(node, "separate")
    load.assert_kept(node)
    assert values(node) == {b"first"}
    cluster.assert_digests_equal()


def test_backups_and_data_directories_are_restored_across_a_close(make_cluster, tmp_path):
    place = tmp_path / "backups"
    place.mkdir()
    (node,) = make_cluster([*SEPARATE, f"backup-to={place}"]).start(1).nodes
    chains = {}
    for value, change in [("divided", None), ("closed", merge_and_close), ("reopened", lambda node: set_logs(node, "separate"))]:
        if change:
            change(node)
        write(node, value)
        ship(node)
        chains[value] = node.call("QUORATE", "BACKUP", "CLUSTER").decode()
        assert restored_values(make_cluster, place, "--cluster", chains[value]) == {value.encode()}

        node.kill()
        copy = shutil.copytree(node.folder, tmp_path / value)
        assert restored_values(make_cluster, copy) == {value.encode()}
        node.restart()
    assert chains["divided"] != chains["closed"] == chains["reopened"]
    assert restored_values(make_cluster, place, "--cluster", chains["divided"]) == {b"divided"}

    node.kill()
    code, text = run("recover", "--data-dir", node.folder, "--accept-loss", "--yes", "--before", "2")
    assert code and "its history begins at entry" in text, text
    code, text = run("recover", "--data-dir", node.folder, "--accept-loss", "--yes")
    assert code == 0, text
    assert values(node.restart()) == {b"reopened"}


@pytest.mark.extended
def test_logs_close_only_when_the_backups_have_them(make_cluster, tmp_path):
    place = tmp_path / "backups"
    place.mkdir()
    (node,) = make_cluster([*SEPARATE, f"backup-to={place}"]).start(1).nodes
    ship(node)
    chain = node.call("QUORATE", "BACKUP", "CLUSTER").decode()
    away = place.rename(tmp_path / "away")
    place.touch()
    write(node, "last")
    set_logs(node, "shared")
    with pytest.raises(ErrorReply, match="TRYAGAIN.*the backups lack"):
        node.call(*CLOSE, timeout=60)

    place.unlink()
    away.rename(place)
    merge_and_close(node)
    assert restored_values(make_cluster, place, "--cluster", chain) == {b"last"}


def test_a_close_restarts_no_node_after_a_key_range_has_moved(make_cluster):
    (node,) = make_cluster(SEPARATE).start(1).nodes
    node.call("MSET", *(word for n in range(100) for word in (f"user:{n}", n)))
    node.call("QUORATE", "SLOTS", "MOVE", "user:0..100", "TO", 1)
    eventually(lambda: node.status()["slots-to-move"] == 0, "the range has moved", timeout=90)
    assert node.call("QUORATE", "SLOTS", "OF", "user:5") == 1
    with node.connect(timeout=90) as connection:
        merge_and_close(node)
        eventually(lambda: "has closed all logs" in node.log(), "the node follows the close")
        assert connection.call("DBSIZE") == 100
    assert "this node restarts" not in node.log()


def test_a_transaction_that_was_queued_before_a_close_is_executed(make_cluster):
    (node,) = make_cluster(SEPARATE).start(1).nodes
    key = next(key for key in KEYS if node.call("QUORATE", "SLOTS", "OF", key) == 2)
    with node.connect() as one, node.connect() as every:
        one.pipeline([("MULTI",), ("INCR", key)])
        every.pipeline([("MULTI",), ("INCR", key), ("DBSIZE",)])
        merge_and_close(node)
        assert (one.call("EXEC"), every.call("EXEC")) == ([1], [2, 1])


def test_io_threads_serve_an_open_connection_after_a_close(make_cluster):
    cluster = make_cluster(SEPARATE)
    cluster.environment["QUORATE_RESTLESS"] = "yes"
    node = cluster.add("--cores", "2")
    node.wait_answers()
    key = next(key for key in KEYS if node.call("QUORATE", "SLOTS", "OF", key) == 2)
    with node.connect() as connection:
        connection.call("SET", key, 1)
        merge_and_close(node)
        move(node, connection, key)
        assert connection.pipeline([("INCR", key), ("WAIT", 0, 0), ("GET", key)]) == [2, 0, b"2"]


def test_a_standby_joins_and_takes_over_after_a_close(make_cluster):
    cluster = make_cluster([*SEPARATE, "replication-factor=1"])
    east = cluster.add("--region", "east")
    east.wait_answers()
    write(east, "first")
    merge_and_close(east)

    west = cluster.add("--region", "west")
    west.wait_answers()
    eventually(lambda: confirmed(east, "SET", "last", "write"), "the standby has the write")
    east.kill()
    order(west, "TAKEOVER", "east")
    assert values(west) == {b"first"}

    # The former primary rewinds, which a node with several logs cannot do.
    west.call("SET", "last", "in the west")
    east.restart()
    eventually(lambda: east.call("GET", "last") == b"in the west", "east follows", timeout=60)


@pytest.mark.extended
def test_a_cluster_becomes_an_active_active_region_after_a_close(make_cluster):
    secret = "region-secret=a secret of the regions"
    (east,) = make_cluster([*SEPARATE, secret, "region=east"]).start(1).nodes
    (west,) = make_cluster([secret, "region=west", "shard-logs=shared"]).start(1).nodes
    write(east, "first")
    with pytest.raises(ErrorReply, match="CLOSE-LOGS"):
        west.call("QUORATE", "REGION", "JOIN", f"127.0.0.1:{east.port}", timeout=60)

    merge_and_close(east)
    eventually(lambda: west.call("QUORATE", "REGION", "JOIN", f"127.0.0.1:{east.port}", timeout=60), "west joins", timeout=60)
    assert values(west) == {b"first"}


@pytest.mark.extended
def test_groups_return_to_one_log_while_a_node_is_down(make_cluster):
    cluster = make_cluster(["shards=2", "shard-placement=spread", "shard-groups=2", "write-timeout=10000"]).start(4)
    node, absent = cluster.nodes[0], cluster.nodes[3]
    eventually(lambda: all(len(as_map(shard)["nodes"]) == 3 for shard in node.ask("QUORATE", "SHARDS")), "the logs are placed", timeout=90)
    write(node, "first")
    absent.kill()

    node.call("CONFIG", "SET", "shard-placement", "everywhere", "shard-logs", "shared")
    assert eventually(lambda: node.call(*CLOSE), "the logs are closed", timeout=90) == 2
    write(node, "second")
    assert values(absent.restart()) == {b"second"}
    assert not list(absent.folder.glob("shards/*/snapshots/*"))
