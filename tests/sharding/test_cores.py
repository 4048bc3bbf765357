"""Several cores: clients notice neither that their connections move between threads, nor that other threads apply their entries."""

import itertools
import random
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from support.cluster import LOGS, eventually
from support.resp_client import encode
from support.tls import client, port_of, settings


def threads(node):
    """The names of its threads."""
    names = set()
    for task in Path(f"/proc/{node.process.pid}/task").iterdir():
        with suppress(OSError):  # It has ended meanwhile.
            names.add((task / "comm").read_text().strip())
    return names


@pytest.fixture
def restless(make_cluster):
    """Starts a node whose connections move at every opportunity."""

    def start(*args):
        cluster = make_cluster()
        cluster.environment["QUORATE_RESTLESS"] = "yes"
        node = cluster.add("--cores", "2", *args)
        node.wait_answers()
        return node

    return start


@pytest.mark.shared_log
def test_pipelines_and_large_values_go_through_moves(restless):
    node = restless()
    seeded = random.Random(7)
    with node.connect(30) as connection:
        for turn in range(60):
            sizes = [seeded.choice([1, 100, 5_000, 300_000]) for _ in range(seeded.randrange(1, 30))]
            values = [bytes([turn]) * size for size in sizes]
            commands = [("SET", f"key:{n}", value) for n, value in enumerate(values)]
            # Sent by a thread of its own: so much is answered before all of it is sent.
            sending = threading.Thread(
                target=connection.sock.sendall,
                args=(b"".join(encode(*c) for c in commands + [("GET", f"key:{n}") for n in range(len(values))]),),
            )
            sending.start()
            assert [connection.receive() for _ in values] == ["OK"] * len(values)
            assert [connection.receive() for _ in values] == values
            sending.join()
    assert "io-1" in threads(node)


def test_messages_reach_clients_that_move(restless):
    node = restless()
    with node.connect() as listener, node.connect() as speaker:
        listener.call("SUBSCRIBE", "news")
        for n in range(500):
            assert speaker.call("PUBLISH", "news", str(n)) == 1
        assert [listener.receive()[2] for _ in range(500)] == [str(n).encode() for n in range(500)]


def test_waiting_clients_are_answered_killed_and_noticed_when_they_go(restless):
    node = restless()
    with node.connect() as waits, node.connect() as other:
        for n in range(50):
            waits.send("BLPOP", "queue", "0")
            other.call("RPUSH", "queue", str(n))
            assert waits.receive() == [b"queue", str(n).encode()]
        number = waits.call("CLIENT", "ID")
        waits.send("BLPOP", "queue", "0")
        assert other.call("CLIENT", "KILL", "ID", str(number)) == 1
        assert waits.sock.recv(10) == b""
        # Half-closed: everything is answered.
        last = node.connect()
        last.sock.sendall(encode("PING") * 1000)
        last.sock.shutdown(socket.SHUT_WR)
        assert [last.receive() for _ in range(1000)] == ["PONG"] * 1000
        assert last.sock.recv(10) == b""
        # Gone without a word while it waits.
        gone = node.connect()
        gone.call("PING")
        gone.send("BLPOP", "queue", "0")
        gone.close()
        eventually(lambda: node.info("clients")["connected_clients"] == "2", "only this one and that of the question are left")


def test_who_does_not_read_is_closed_at_its_limit_and_by_kill(restless):
    node = restless("--set", "client-output-buffer-limit=pubsub 1mb 0 0")
    with node.connect() as speaker, node.connect() as deaf:
        deaf.call("SUBSCRIBE", "news")
        message = b"x" * 100_000
        eventually(lambda: speaker.call("PUBLISH", "news", message) == 0, "the limit ends it")
    with node.connect() as other, node.connect() as deaf:
        other.call("SET", "large", b"x" * 1_000_000)
        number = deaf.call("CLIENT", "ID")
        deaf.sock.sendall(encode("GET", "large") * 50)
        time.sleep(0.2)
        assert other.call("CLIENT", "KILL", "ID", str(number)) == 1
        eventually(lambda: node.info("clients")["connected_clients"] == "2", "it is gone")


@pytest.mark.shared_log
def test_encrypted_clients_move(restless, make_cluster, certificates):
    port = port_of(make_cluster())
    node = restless(*settings(certificates, port))
    with client(certificates, port) as encrypted:
        value = random.Random(3).randbytes(3 << 20)
        for n in range(5):
            assert encrypted.set("key", value[n:])
            assert encrypted.get("key") == value[n:]
        pipeline = encrypted.pipeline(transaction=False)
        for n in range(5_000):
            pipeline.set(f"key:{n}", n)
        assert all(pipeline.execute())
    assert "io-1" in threads(node)


def test_a_stop_answers_what_was_acknowledged_by_the_socket(restless):
    node = restless()
    with node.connect() as connection:
        connection.call("SET", "key", "value")
        connection.send("SHUTDOWN")
        node.dies_with = 0
        assert connection.sock.recv(100) == b""
        assert node.process.wait(10) == 0


def parallel_commands(node):
    return int(node.info("everything")["quorate_parallel_commands"])


def together(connection, *commands):
    """The replies to a pipeline, with errors as values."""
    connection.sock.sendall(b"".join(encode(*command) for command in commands))
    return [connection.receive() for _ in commands]


def move(node, connection, key="own"):
    """Reads until an I/O thread has served the connection. It then stays there for 100 ms."""

    def is_moved():
        before = node.info("stats")["quorate_io_thread_reads"]
        connection.call("GET", key)
        return node.info("stats")["quorate_io_thread_reads"] != before

    eventually(is_moved, "an I/O thread executes the read")


@pytest.mark.shared_log
def test_reads_on_io_threads_are_counted_like_others(restless):
    node = restless("--set", "slowlog-log-slower-than=-1")
    with node.connect() as connection:
        connection.call("SET", "own", "value")
        move(node, connection)
        node.call("CONFIG", "RESETSTAT")
        for _ in range(20):
            assert together(connection, ("GET", "own"), ("GET", "missing"), ("STRLEN", "own")) == [b"value", None, 5]
            replies = together(connection, ("GET", "own"), ("LLEN", "own"), ("GET", "own"))
            assert (replies[0], str(replies[1])[:9], replies[2]) == (b"value", "WRONGTYPE", b"value")
            assert connection.call("PING") == "PONG"
        info = node.info("everything")
        assert int(info["quorate_io_thread_reads"]) > 0
        assert [info[f"cmdstat_{name}"].split(",")[0] for name in ("get", "strlen", "llen")] == ["calls=80", "calls=20", "calls=20"]
        assert (info["keyspace_hits"], info["keyspace_misses"], info["errorstat_WRONGTYPE"]) == ("100", "20", "count=20")
        assert node.call("LATENCY", "HISTOGRAM", "strlen")[1][1] == 20
        connection.call("CLIENT", "SETNAME", "moved")
        move(node, connection)
        node.call("CONFIG", "SET", "slowlog-log-slower-than", "0")
        assert together(connection, ("STRLEN", "own"), ("GET", "own")) == [5, b"value"]
        assert [slow[3][0] for slow in node.call("SLOWLOG", "GET", "-1") if slow[5] == b"moved"] == [b"GET", b"STRLEN"]


@pytest.mark.shared_log
def test_changes_of_the_node_reach_connections_on_io_threads(restless):
    node = restless()
    node.call("ACL", "SETUSER", "limited", "on", ">secret", "~own*", "+@all")
    with node.connect() as connection:
        connection.call("AUTH", "limited", "secret")
        number = connection.call("CLIENT", "ID")
        move(node, connection)
        assert "NOPERM" in str(together(connection, ("GET", "foreign"))[0])
        move(node, connection)
        node.call("ACL", "SETUSER", "limited", "-set")
        assert "NOPERM" in str(together(connection, ("SET", "own", "1"))[0])
        move(node, connection)
        node.call("CONFIG", "SET", "min-replicas-to-write", "1")
        assert "NOREPLICAS" in str(together(connection, ("INCR", "own"))[0])
        node.call("CONFIG", "SET", "min-replicas-to-write", "0")
        move(node, connection)
        with node.connect() as monitor:
            monitor.call("MONITOR")
            connection.call("INCR", "own")
            assert '"INCR" "own"' in monitor.receive()
        move(node, connection)
        node.call("CLIENT", "PAUSE", "60000", "WRITE")
        connection.send("INCR", "own")
        eventually(lambda: b"flags=b" in node.call("CLIENT", "LIST", "ID", str(number)), "the write is paused")
        assert node.call("GET", "own") == b"1"
        node.call("CLIENT", "UNPAUSE")
        assert connection.receive() == 2
        move(node, connection)
        node.call("ACL", "DELUSER", "limited")
        assert connection.sock.recv(10) == b""


@pytest.mark.shared_log
def test_reads_on_io_threads_see_whole_writes_in_order_while_the_keyspace_is_copied(restless):
    node = restless()
    keys, acknowledged, is_done = [f"own{n}" for n in range(50)], [0], threading.Event()

    def read():
        with node.connect(60) as connection:
            while not is_done.is_set():
                oldest = acknowledged[0]
                values = {int(value or 0) for value in connection.call("MGET", *keys)}
                assert len(values) == 1
                assert values.pop() >= oldest

    with ThreadPoolExecutor(3) as pool, node.connect(60) as connection:
        readers = [pool.submit(read) for _ in range(3)]
        try:
            for n in range(1, 301):
                connection.call("MSET", *(word for key in keys for word in (key, str(n))))
                acknowledged[0] = n
                if n % 60 == 0:
                    node.call("SAVE")
                    node.call("QUORATE", "DIGEST", "FULL")
                    with node.connect(60) as replica:
                        replica.send("SYNC")
                        assert replica.sock.recv(1)
        finally:
            is_done.set()
        for reader in readers:
            reader.result()
    assert int(node.info("stats")["quorate_io_thread_reads"]) > 0


@pytest.mark.shared_log
def test_an_io_thread_never_returns_an_expired_key(restless):
    node = restless()
    with node.connect() as connection:
        for _ in range(10):
            move(node, connection)
            connection.call("SET", "brief", "value", "PX", "5")
            time.sleep(0.01)
            assert connection.call("GET", "brief") is None


@pytest.mark.shared_log
def test_parallel_commands_are_answered_and_counted(restless):
    node = restless()
    script = "for n = 1, 300 do redis.call('INCR', KEYS[1]) end return redis.call('LPUSH', KEYS[1], 1)"
    deep = "local function f() string.gsub('x', 'x', f) end f()"
    with node.connect(60) as connection, node.connect() as monitor:
        sha, deep_sha = (connection.call("SCRIPT", "LOAD", source) for source in (script, deep))
        connection.call("CONFIG", "SET", "slowlog-log-slower-than", "0")
        monitor.call("MONITOR")
        before = parallel_commands(node)
        replies = together(connection, *[("EVALSHA", sha, "1", key) for key in "ab"], *[("EVALSHA", deep_sha, "1", key) for key in "cdef"])
        assert all("WRONGTYPE" in str(reply) for reply in replies[:2])
        assert all("stack overflow" in str(reply) for reply in replies[2:])
        assert parallel_commands(node) - before >= 2
        calls = (line for line in iter(monitor.receive, None) if "lua]" in line)
        assert [next(calls).split("lua] ")[1] for _ in range(602)] == [
            call for key in "ab" for call in [f'"INCR" "{key}"'] * 300 + [f'"LPUSH" "{key}" "1"']
        ]
        assert [b"LPUSH", b"b", b"1"] in [slow[3] for slow in connection.call("SLOWLOG", "GET", "-1")]
        assert node.info("commandstats")["cmdstat_incr"].startswith("calls=600,")
        assert node.info("errorstats")["errorstat_WRONGTYPE"] == "count=2"
    eventually(lambda: "worker" not in threads(node), "an idle thread exits")
    assert node.call("INCR", "a") == 301


def test_parallel_commands_keep_permissions_and_transactions(restless):
    node = restless()
    node.call("ACL", "SETUSER", "limited", "on", ">secret", "~own*", "+@all")
    sha = node.call("SCRIPT", "LOAD", "redis.call('INCR', KEYS[1]) return redis.call('GET', ARGV[1])")
    with node.connect(60) as connection:
        connection.call("AUTH", "limited", "secret")
        transaction = [("MULTI",), ("INCR", "own3"), ("INCR", "own1"), ("EXEC",)]
        replies = together(connection, ("EVALSHA", sha, "1", "own1", "secret"), ("EVALSHA", sha, "1", "own2", "own2"), *transaction)
        assert "permission" in str(replies[0]).lower()
        assert replies[1:] == [b"1", "OK", "QUEUED", "QUEUED", [1, 2]]
        # The session would execute GET inline.
        assert together(connection, *[("GETRANGE", f"own{n}", 0, -1) for n in range(4)]) == [b"", b"2", b"1", b"1"]
    assert parallel_commands(node) >= 6
    assert b"secret" in node.call("ACL", "LOG")[0]


def test_expensive_commands_use_other_cores_and_replicas_agree(make_cluster):
    cluster = make_cluster()
    nodes = [cluster.add("--cores", cores) for cores in ("3", "1", "2")]
    for node in nodes:
        node.wait_answers()
    script = "for n = 1, 1999 do redis.call('INCR', KEYS[1]) end return redis.call('INCR', KEYS[1])"
    # A pipeline over several logs is a transaction, which does not execute in parallel.
    keys, rounds = [f"{{t}}{key}" if LOGS > 1 else key for key in "abcdefgh"], itertools.count(1)
    with nodes[0].connect(60) as connection:

        def count():
            assert together(connection, *[("EVAL", script, "1", key) for key in keys]) == [2000 * next(rounds)] * len(keys)
            return parallel_commands(nodes[0]) and parallel_commands(nodes[2])

        eventually(count, "the gateway node and a follower execute scripts in parallel", timeout=60)
    assert parallel_commands(nodes[1]) == 0
    eventually(lambda: len({str(node.call("QUORATE", "DIGEST")) for node in nodes}) == 1, "the digests are equal")
