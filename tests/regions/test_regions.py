"""A standby region on real nodes, together with the other features. The simulator and `quorate torture` cover the faults."""

import contextlib
import json
import socket
import subprocess

import pytest
import redis
from support.backups import metrics, run, ship, warnings
from support.cluster import eventually, free_ports
from support.load import Load
from support.resp_client import Connection, ErrorReply
from support.tls import settings
from support.two_regions import confirmed, order, regions, start_regions

pytestmark = pytest.mark.slow_elections
LIBRARY = "#!lua name=shop\nredis.register_function('stock', function() return redis.call('GET', 'stock') end)"


def refused(node, text, *args):
    with pytest.raises(ErrorReply, match=text):
        node.call(*args, timeout=30)


def test_a_switchover_loses_nothing_and_clients_of_both_regions_go_on(make_cluster, start_proxy):
    cluster = make_cluster(["shards=4", "write-timeout=30000"])
    east, west = start_regions(cluster, 3)
    assert list(east[0].roles().values()).count("standby") == 3
    assert {node[1] for shard in east[0].call("CLUSTER", "SLOTS") for node in shard[2:]} <= {node.port for node in east}
    proxy = start_proxy(east[0].port).wait_fit(cluster.nodes)
    with redis.Redis(proxy.host, proxy.port) as client:
        client.readonly()
        assert all(client.get(f"key:{n}") is None for n in range(50))
    assert not any(proxy.of_nodes("reads")[node.number] for node in west)
    with Load([*cluster.nodes, proxy], clients=7, gap=0.02) as load:
        for region, nodes in (("west", west), ("east", east)):
            assert order(west[1], "SWITCH", region) == f"{region} is the primary region"
            assert cluster.leader() in nodes and regions(nodes[0])[region]["role"] == "primary"
            assert confirmed(east[2], "INCR", "switches") > 0
    assert not load.errors()
    load.assert_kept(west[0])
    cluster.assert_digests_equal()
    eventually(lambda: all(metrics(node)["quorate_standby_stored_lag_seconds"] < 5 for node in cluster.nodes), "all nodes know the lag")
    assert "name=west,role=standby" in west[0].info("replication")["quorate_region1"]
    status = json.loads(run("status", "--addr", f"127.0.0.1:{west[0].port}", "--json")[1])
    assert [(region["name"], region["role"]) for region in status["regions"]] == [("east", "primary"), ("west", "standby")]


def test_everything_carries_over_a_takeover_with_tls(make_cluster, certificates, start_proxy, tmp_path):
    (tmp_path / "backups").mkdir()
    cluster = make_cluster([f"backup-to={tmp_path}/backups", "history-keep=600"])
    (east,), (west,) = start_regions(cluster, 1, *settings(certificates, 0, tls_cluster="yes"))
    east.call("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all")
    east.call("FUNCTION", "LOAD", LIBRARY)
    east.call("QADD", "mail", "ann")
    east.call("SET", "session", "v", "EX", 1000)
    lock, session = east.call("LOCK", "report", 600_000), east.call("ONCE")
    assert confirmed(east, "ONCE", session, 1, "INCRBY", "stock", 5) == 5
    then = west.call("QUORATE", "SNAPSHOT")
    west.kill()
    proxied = start_proxy(east.port).wait_fit([east]).connect(timeout=60)
    proxied.call("SET", "stock", "lost")
    # The backups of east get further than the log of west will.
    for n in range(100):
        east.call("DEL", n)
    with east.connect() as connection:
        connection.pipeline([("SELECT", 2), ("MULTI",), ("RPUSH", "list", "a", "b"), ("LPOP", "list"), ("EXEC",), ("DEL", "missing")])
        assert connection.call("QUORATE", "REGION", "WAIT", 1, 100) == 0
    lost_token = east.call("LOCK", "other", 600_000)
    ship(east)
    east.kill()

    west.launch()
    assert order(west, "TAKEOVER", "east") == "west is the primary region"
    west.wait_answers()
    with west.connect() as app:
        app.call("AUTH", "app", "secret")
        assert west.call("ONCE", session, 1, "INCRBY", "stock", 5) == 5 and app.call("FCALL", "stock", 0) == b"5"
        assert app.call("LOCK", "report", 1000) is None and app.call("RELEASE", "report", lock)
        assert app.call("LOCK", "other", 1000) > lost_token and 0 < app.call("TTL", "session") <= 1000
        assert app.call("QPOP", "mail", 1000)[0][2] == b"ann" and app.call("QUORATE", "AT", then, "GET", "stock") == b"5"
        app.call("SET", "after", "takeover")
    with proxied, pytest.raises(OSError):
        proxied.call("QUORATE", "REGION", "WAIT", 1, 100)

    east.restart()
    assert east.call("MGET", "stock", "after") == [b"5", b"takeover"] and regions(east)["east"]["role"] == "standby"
    assert "rewound the log" in east.log() and "copies all data" not in east.log()
    ship(west)
    assert "several clusters" in run("restore", tmp_path / "backups")[1]
    code, text = run("restore", tmp_path / "backups", "--cluster", west.call("QUORATE", "BACKUP", "CLUSTER").decode(), "--data-dir", tmp_path / "restored")
    assert code == 0, text
    copy = make_cluster()
    (tmp_path / "restored").rename(copy.folder / "node1")
    copy.add(join=False, settings=["backup-to="]).wait_answers()
    assert copy.nodes[0].call("MGET", "stock", "after") == [b"5", b"takeover"] and regions(copy.nodes[0]) == {}
    (file,) = east.folder.glob("lost-writes-*.resp")
    eventually(lambda: file.name in warnings(east), "the node warns of the file")
    assert b"missing" not in file.read_bytes()
    subprocess.run(["redis-cli", "-p", str(west.port), "--pipe"], input=file.read_bytes(), check=True, capture_output=True)
    with east.connect() as connection:
        assert connection.pipeline([("GET", "stock"), ("SELECT", 2), ("LRANGE", "list", 0, -1)]) == [b"lost", "OK", [b"b"]]
    file.unlink()
    eventually(lambda: file.name not in warnings(east), "the warning ends")
    order(east, "SWITCH", "east")
    cluster.assert_digests_equal()


def test_an_arbiter_lets_the_standby_take_over_and_fences_the_primary(make_cluster, certificates):
    tls_port = next(free_ports())
    arbiter = make_cluster().add(*settings(certificates, tls_port))
    arbiter.wait_answers()
    arbiter.call("ACL", "SETUSER", "shop", "on", ">secret", "~quorate:arbiter:*", "+eval", "+hmget", "+hset", "+set", "+exists")
    arbiter.call("CONFIG", "SET", "requirepass", "other")
    cluster = make_cluster(["region-arbiter-user=shop", "region-arbiter-password=secret", "region-loss-max=60"])
    (east,), (west,) = start_regions(cluster, 1, "--region-arbiter", f"rediss://localhost:{tls_port}", *settings(certificates, 0, tls_cluster="yes"))
    confirmed(east, "SET", "k", "old")
    with arbiter.connect() as connection:
        connection.call("AUTH", "other")

        def knows_the_lag():
            return [key for key in connection.call("KEYS", "*}") if int(connection.call("HGET", key, "lag") or 60_000) < 60_000]

        eventually(knows_the_lag, "the primary region has a lease")
    with east.connect(timeout=60) as stale:
        east.stop()
        eventually(lambda: regions(west)["west"]["role"] == "primary" and west.call("SET", "k", "new"), "west takes over", timeout=60)
        stale.send("GET", "k")
        east.cont()
        with contextlib.suppress(OSError):
            assert isinstance(stale.receive(), ErrorReply)
    eventually(lambda: east.call("GET", "k") == b"new", "east restarts by itself and follows")


@pytest.mark.extended
def test_a_standby_warns_of_an_outdated_arbiter_password(make_cluster):
    arbiter = make_cluster().add()
    arbiter.wait_answers()
    arbiter.call("ACL", "SETUSER", "shop", "on", ">old", ">new", "~*", "+@all")
    cluster = make_cluster(["region-arbiter-user=shop", "region-arbiter-password=old"])
    (east,), (west,) = start_regions(cluster, 1, "--region-arbiter", f"{arbiter.host}:{arbiter.port}")
    east.call("CONFIG", "SET", "region-arbiter-password", "new")
    arbiter.call("ACL", "SETUSER", "shop", "<old")

    def warns():
        return "the arbiter refuses the login" in str(west.call("QUORATE", "STATUS"))

    eventually(warns, "the standby warns", timeout=60)
    west.call("CONFIG", "SET", "region-arbiter-password", "new")
    eventually(lambda: not warns(), "the warning ends", timeout=60)


def test_an_existing_cluster_gets_a_standby_and_refuses_mistakes(make_cluster):
    cluster = make_cluster(["shard-logs=shared"]).start(1)
    (east,) = cluster.nodes
    assert east.call("QUORATE", "REGION") == [] and east.call("QUORATE", "REGION", "WAIT", 1, 10) == 0
    west = cluster.add("--region", "west")
    eventually(lambda: "no region yet" in west.log(), "the standby waits")
    east.terminate()
    east.args += ["--region", "east"]
    east.restart()
    west.wait_answers()
    refused(east, "no region 'north'", "QUORATE", "REGION", "SWITCH", "north")
    refused(east, "this node is in east", "QUORATE", "REGION", "TAKEOVER", "east")
    refused(east, "only the standby", "QUORATE", "REGION", "REMOVE", "east")
    refused(east, "standby region", "QUORATE", "NODE", "PROMOTE", 2)
    refused(east, "one log", "CONFIG", "SET", "shard-logs", "separate")
    refused(east, "usage", "QUORATE", "REGION", "SWITCH")
    east.call("ACL", "SETUSER", "app", "on", "nopass", "~*", "+@write", "+quorate|region")
    with east.connect() as app:
        app.call("AUTH", "app", "any")
        assert app.call("SET", "k", "v") and app.call("QUORATE", "REGION", "WAIT", 1, 0) == 1
        with pytest.raises(ErrorReply, match="NOPERM"):
            app.call("QUORATE", "REGION", "SWITCH", "west")
    for options, why in ((["--region", "north"], "at most two regions"), ([], "start this one with --region")):
        node = cluster.add(*options)
        node.dies_with = node.process.wait(30)
        assert node.dies_with and why in node.log()
    assert "--follow needs --region" in run("server", "--follow", f"127.0.0.1:{east.port}", "--data-dir", cluster.folder / "none")[1]
    west.kill()
    east.call("QUORATE", "REGION", "REMOVE", "west")
    assert list(regions(east)) == ["east"]


@pytest.mark.extended
@pytest.mark.shared_log
def test_the_demo_accounts_for_every_write():
    code, text = run("demo", "--regions", 2)
    assert code == 0 and "west is the primary region" in text and "Every acknowledged write is accounted for." in text, text


def test_wait_covers_changes_other_than_of_keys(make_cluster):
    (east,), (west,) = start_regions(make_cluster(), 1)
    changes = [
        [("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")],
        [("MULTI",), ("CONFIG", "SET", "maxmemory-policy", "noeviction"), ("EXEC",)],
        [("ACL", "SETUSER", "app", "on", ">secret")],
        [("ACL", "DELUSER", "app")],
        [("SCRIPT", "LOAD", "return 1")],
        [("SCRIPT", "FLUSH")],
        [("FUNCTION", "LOAD", LIBRARY)],
        [("QUORATE", "SHARDS", 2)],
        [("QUORATE", "NODE", "RESUME", 1)],
        [("FUNCTION", "FLUSH")],
    ]
    confirmed(east, "SET", "k", 1)
    west.stop()
    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(east.connect(timeout=60)) for _ in changes]
        for c, lines in zip(connections, changes, strict=True):
            for line in lines:
                c.call(*line)
            assert c.call("QUORATE", "REGION", "WAIT", 1, 100) == 0, lines
        assert east.call("QUORATE", "REGION", "WAIT", 1, 100) == 0, "a library may resend it on a new connection"
        west.cont()
        assert all(c.call("QUORATE", "REGION", "WAIT", 1, 50_000) == 1 for c in connections)


def test_a_cluster_client_of_the_standby_does_not_forget_it(make_cluster):
    (east,), (west,) = start_regions(make_cluster(), 1)

    def listed_to(source):
        with Connection(east.address, 10, socket.create_connection(east.address, 10, (source, 0))) as c:
            return {node[1] for shard in c.call("CLUSTER", "SLOTS") for node in shard[2:]}

    with redis.RedisCluster(west.host, west.port, socket_timeout=10) as client:
        eventually(lambda: listed_to("127.0.0.1") == {east.port, west.port}, "the primary lists the standby to its client")
        assert listed_to("127.0.0.2") == {east.port}
        # Each refresh asks a random one of the known nodes.
        for _ in range(10):
            client.nodes_manager.initialize()
        confirmed(east, "SET", "k", 1)
        east.kill()
        order(west, "TAKEOVER", "east")
        west.wait_answers()
        assert client.get("k") == b"1"


@pytest.mark.extended
def test_a_switchover_does_not_depend_on_a_drained_node(make_cluster):
    cluster = make_cluster(["shard-logs=shared"])
    for name in ("east", "west", "west"):
        cluster.add("--region", name).wait_answers()
    east, first, second = cluster.nodes
    for node in (first, second):
        east.call("QUORATE", "NODE", "DRAIN", node.number, timeout=60)
    refused(east, "only 0 of the 2 data nodes of west are not drained", "QUORATE", "REGION", "SWITCH", "west")
    eventually(lambda: first.call("DBSIZE") == 0, "a standby node follows the primary")
    refused(first, "only 0 of the 2 data nodes of west are not drained", "QUORATE", "REGION", "TAKEOVER", "east", "FORCE")
    assert east.call("SET", "still", "primary") == "OK"

    east.call("QUORATE", "NODE", "RESUME", second.number)
    order(east, "SWITCH", "west")
    assert east.roles()[second.number] == "leader"
    first.kill()
    assert second.call("SET", "served", 1) == "OK"
