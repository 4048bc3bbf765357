"""`quorate proxy`."""

import random
import socket
import ssl

import pytest
import redis
from support.cluster import HTTP_OFFSET, eventually
from support.endpoints import health
from support.load import Load
from support.resp_client import Connection, ErrorReply
from support.tls import client as encrypted
from support.tls import make, settings, tls_only


def home(cluster, client_id):
    return cluster.node(client_id >> 37)


def test_a_connection_outlives_its_nodes_with_all_that_it_has_set(make_cluster, start_proxy):
    cluster = make_cluster(["write-timeout=30000"]).start(3)
    cluster.nodes[0].call("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-quorate")
    cluster.wait_caught_up()
    proxy = start_proxy(cluster.nodes[0].port).wait_fit(cluster.nodes)
    with proxy.connect(timeout=60) as c, Load([proxy], clients=3) as load:
        c.pipeline([("HELLO", 2, "AUTH", "app", "secret", "SETNAME", "mine"), ("SELECT", 2), ("HSET", "h", "f", "v")])
        drained = home(cluster, c.call("CLIENT", "ID"))
        drained.call("QUORATE", "NODE", "DRAIN", drained.number, timeout=60)
        eventually(lambda: c.call("PING") and proxy.of_nodes("clients")[drained.number] == 0, "all have left")
        load.stop()
        drained.call("QUORATE", "NODE", "RESUME", drained.number)
        home(cluster, c.call("CLIENT", "ID")).kill()
        assert c.call("HGETALL", "h") == [b"f", b"v"]
        assert c.pipeline([("ACL", "WHOAMI"), ("CLIENT", "GETNAME")]) == [b"app", b"mine"]
        assert not load.errors()
        load.assert_kept(proxy)

        last = home(cluster, c.call("CLIENT", "ID"))
        c.call("WATCH", "h")
        last.kill()
        with pytest.raises(ConnectionError):
            c.call("MULTI")
    eventually(lambda: [health(proxy, what) for what in ("live", "ready", "leader")] == [200, 503, 503], "balancers hear of it")


def test_who_waits_at_a_node_that_stops_waits_on_elsewhere(make_cluster, start_proxy):
    cluster = make_cluster(["write-timeout=30000"]).start(3)
    proxy = start_proxy(cluster.nodes[0].port).wait_fit(cluster.nodes)
    with proxy.connect(timeout=60) as c, proxy.connect(timeout=60) as reader:
        first = home(cluster, c.call("CLIENT", "ID"))
        is_beside = home(cluster, reader.call("CLIENT", "ID")) is first
        c.send("BLPOP", "jobs", 0)
        reader.send("XREAD", "BLOCK", 0, "STREAMS", "events", "$")
        eventually(lambda: b"blocked_clients:%d" % (1 + is_beside) in first.call("INFO", "clients"), "they wait")
        first.call("QUORATE", "NODE", "DRAIN", first.number, timeout=60)
        first.terminate()
        cluster.others(first)[0].call("RPUSH", "jobs", "one", timeout=60)
        assert c.receive() == [b"jobs", b"one"]
        # With separate logs, the two clients are on different nodes.
        if is_beside:
            # Another node would take `$` for a later entry.
            assert str(reader.receive()).startswith("UNBLOCKED")


def test_a_connection_in_a_snapshot_stays_at_its_node(make_cluster, start_proxy):
    cluster = make_cluster(["shards=1"]).start(3)
    proxy = start_proxy(cluster.nodes[0].port).wait_fit(cluster.nodes)
    with proxy.connect(timeout=60) as c:
        c.pipeline([("SET", "k", "old"), ("READONLY",), ("QUORATE", "SNAPSHOT")])
        cluster.leader().call("SET", "k", "new")
        cluster.wait_caught_up()
        assert {c.call("GET", "k") for _ in range(20)} == {b"old"}
        home(cluster, c.call("CLIENT", "ID")).kill()
        with pytest.raises(ConnectionError):
            c.call("GET", "k")


def test_every_home_is_a_master(make_cluster, start_proxy):
    cluster = make_cluster(["shards=2", "shard-logs=separate"]).start(3)
    proxy = start_proxy(cluster.nodes[0].port).wait_fit(cluster.nodes)
    with proxy.connect() as a, proxy.connect() as b, proxy.connect() as c:
        assert len({home(cluster, each.call("CLIENT", "ID")) for each in (a, b, c)}) > 1
        for each in (a, b, c):
            assert each.call("ROLE")[0] == b"master"
            assert b"master" in each.call("HELLO", 2)
            assert b"role:master" in each.call("INFO", "replication")


def test_reads_go_to_the_followers_that_are_fit_or_else_to_the_leader(make_cluster, start_proxy):
    cluster = make_cluster(["shards=1"])
    for zone, role in [("a", "data"), ("b", "reader"), ("c", "reader")]:
        cluster.add("--zone", zone, "--role", role).wait_answers()

    def readers(proxy, fit):
        before = proxy.wait_fit(fit).of_nodes("reads")
        with proxy.connect() as c:
            c.call("READONLY")
            for _ in range(10):
                assert c.call("INCR", "n") == int(c.call("GET", "n"))
        return {number for number, reads in proxy.of_nodes("reads").items() if reads > before[number]}

    for balance, wanted in [("round-robin", [{2, 3}]), ("least-outstanding", [{2, 3}]), ("consistent-hash", [{2}, {3}]), ("nearest-zone", [{3}])]:
        proxy = start_proxy(cluster.nodes[0].port, "--balance", balance, "--zone", "c")
        eventually(lambda proxy=proxy, wanted=wanted: readers(proxy, cluster.nodes) in wanted, balance)
    cluster.nodes[2].stop()
    assert 2 in readers(proxy, cluster.nodes[:2])
    cluster.nodes[1].kill()
    assert readers(proxy, cluster.nodes[:1]) == {1}


def test_a_library_does_through_a_proxy_what_it_does_at_a_node(make_cluster, start_proxy):
    node = make_cluster().start(1).nodes[0]
    proxy = start_proxy(node.port).wait_fit([node])
    for protocol in (2, 3):
        client = redis.Redis(port=proxy.port, protocol=protocol, db=protocol)
        # More than sockets take, in both directions, before it reads anything.
        pipeline = client.pipeline(transaction=False)
        for _ in range(200):
            pipeline.echo("x" * 100_000)
        assert pipeline.execute() == [b"x" * 100_000] * 200
        assert client.pipeline().incr("n").incr("n").execute() == [1, 2]
        with client.pubsub(ignore_subscribe_messages=True) as listener:
            listener.subscribe(f"news{protocol}")
            eventually(lambda client=client, protocol=protocol: client.publish(f"news{protocol}", "x"), "it listens")
            assert next(listener.listen())["data"] == b"x"
    with proxy.connect() as c:
        c.send("BLPOP", "jobs", 0)
        eventually(lambda: int(node.info("clients")["blocked_clients"]) == 1, "it waits")
    eventually(lambda: int(node.info("clients")["blocked_clients"]) == 0, "nothing is taken for a client that is gone")
    with proxy.connect() as c:
        node.call("CLIENT", "KILL", "ID", c.call("CLIENT", "ID"))
        with pytest.raises(ConnectionError):
            c.receive()
    with proxy.open_socket() as sock:
        sock.sendall(b"WAIT 0 0\r\nPING\r\n")
        sock.shutdown(socket.SHUT_WR)
        assert sock.makefile("rb").read() == b":0\r\n+PONG\r\n"
    with proxy.open_socket() as sock:
        sock.sendall(b"PING\r\n*1\r\nnonsense\r\n")
        assert sock.makefile("rb").read().startswith(b"+PONG\r\n-ERR Protocol error")


def test_clients_get_nothing_of_the_address_or_the_password_of_the_proxy(make_cluster, start_proxy):
    node = make_cluster(["protected-mode=yes"]).start(1).nodes[0]
    with pytest.raises(ErrorReply, match="protected mode"):
        node.call("QUORATE", "VIA", "REMOTE")
    node.call("CONFIG", "SET", "requirepass", "secret")
    for args, said in [([node.port], "--password"), ([node.port, "--password", "no"], "WRONGPASS"), ([node.port + HTTP_OFFSET], "Redis protocol")]:
        proxy = start_proxy(*args)
        eventually(lambda proxy=proxy, said=said: said in proxy.page()["not_ready"], said)
    with start_proxy(node.port, "--password", "secret").wait_fit([node]).connect() as c:
        refused = [("READONLY",), ("GET", "a"), ("QUORATE", "POSITION")]
        replies = c.pipeline([*refused, ("AUTH", "secret"), ("SET", "a", "x" * 100_000), ("RESET",), *refused])
        assert [getattr(reply, "code", reply) for reply in replies] == [*["NOAUTH"] * 3, "OK", "OK", "RESET", *["NOAUTH"] * 3]
        with pytest.raises(ErrorReply, match="first command"):
            c.call("QUORATE", "VIA", "LOCAL")


def test_both_sides_encrypt_and_clients_are_not_who_the_proxy_is(make_cluster, start_proxy, tmp_path):
    cluster, folder = make_cluster(), tmp_path / "tls"
    make(folder, "init", "localhost", "127.0.0.1")
    make(folder, "user", "app")
    behind, front = next(cluster.ports), next(cluster.ports)
    node = cluster.add(*settings(folder, behind, tls_auth_clients_user="CN"))
    node.wait_answers()
    node.call("ACL", "SETUSER", "app", "on", "+@all")
    shown = ["--tls", "--cacert", folder / "ca.crt", "--cert", folder / "app.crt", "--key", folder / "app.key"]
    start_proxy(behind, *shown, *settings(folder, front)).wait_fit([node])
    with encrypted(folder, behind, "app") as direct, encrypted(folder, front) as c:
        assert (direct.acl_whoami(), c.acl_whoami()) == ("app", "default")
        assert c.echo(b"x" * (3 << 20)) == b"x" * (3 << 20)


def test_readonly_and_http_requests_get_the_verdict_of_a_node(make_cluster, start_proxy):
    node = make_cluster().start(1).nodes[0]
    node.call("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-readonly", "-readwrite")
    proxy = start_proxy(node.port).wait_fit([node])
    commands = [("READONLY",), ("READWRITE",), ("AUTH", "app", "secret"), ("READONLY",), ("READWRITE",), ("GET", "a")]
    for server in (node, proxy):
        with server.connect() as c:
            assert [getattr(reply, "code", reply) for reply in c.pipeline(commands)] == ["OK", "OK", "OK", "NOPERM", "NOPERM", None]
    with proxy.connect() as c:
        c.call("PING")
        # The proxy cannot ask the node now whether it has meant to close the connection.
        node.call("CONFIG", "SET", "maxclients", 1)
        c.sock.sendall(b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nSET forged 1\r\n")
        assert c.sock.makefile("rb").read() == b""


def test_a_client_without_a_login_keeps_its_limits_and_cannot_end_the_proxy(make_cluster, start_proxy):
    node = make_cluster().start(1).nodes[0]
    names = [name.split(b"|") for name in node.call("COMMAND", "LIST") if name != b"quit"]
    node.call("CONFIG", "SET", "requirepass", "secret")
    proxy = start_proxy(node.port, "--password", "secret").wait_fit([node])
    words = ["", "0", "1", "2", "-1", 2**63 - 1, -(2**63), 2**64, "STREAMS", "BLOCK", "KEYS", "STORE", "AUTH", "GET", "EVAL", b"\xff"]
    seeded = random.Random(1)
    with proxy.connect(timeout=60) as c:
        assert c.pipeline([("SUBSCRIBE", "news")])[0].code == "NOAUTH"
        for name in names:
            c.pipeline([(*name, *seeded.choices(words, k=count)) for count in range(9)])
        c.sock.sendall(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$100000000\r\n")
        assert "unauthenticated bulk length" in str(c.receive())


def test_a_node_tells_the_proxy_whether_clients_need_a_certificate(make_cluster, start_proxy, tmp_path):
    cluster, folder = make_cluster(), tmp_path / "tls"
    make(folder, "init", "localhost", "127.0.0.1")
    make(folder, "user", "app")
    node = cluster.add(*settings(folder, next(cluster.ports), tls_auth_clients="yes"))
    node.wait_answers()
    assert node.call("QUORATE", "VIA", "LOCAL")[4] == 0, "the plain port is open"
    behind = tls_only(cluster, folder, tls_auth_clients="yes").port
    proxy = start_proxy(behind, "--tls", "--cacert", folder / "ca.crt", "--cert", folder / "app.crt", "--key", folder / "app.key")
    assert proxy.wait_fit([node]).call("SET", "a", 1) == "OK", "a client of the proxy's machine needs none"
    context = ssl.create_default_context(cafile=folder / "ca.crt")
    context.load_cert_chain(folder / "app.crt", folder / "app.key")
    with Connection(None, sock=context.wrap_socket(socket.create_connection(("127.0.0.1", behind)), server_hostname="localhost")) as c:
        assert c.call("QUORATE", "VIA", "LOCAL")[4] == 1
