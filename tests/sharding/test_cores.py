"""Several cores: clients notice neither that their connections move between threads, nor that other threads apply their entries."""

import itertools
import random
import socket
import threading
import time
from contextlib import suppress
from pathlib import Path

import pytest
from cluster import eventually
from resp_client import encode
from test_tls import certificates, client, port_of, settings  # noqa: F401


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
    assert "loop-2" in threads(node)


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


def test_encrypted_clients_move(restless, make_cluster, certificates):  # noqa: F811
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
    assert "loop-2" in threads(node)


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
        assert together(connection, *[("GET", f"own{n}") for n in range(4)]) == [None, b"2", b"1", b"1"]
    assert parallel_commands(node) >= 6
    assert b"secret" in node.call("ACL", "LOG")[0]


def test_expensive_commands_use_other_cores_and_replicas_agree(make_cluster):
    cluster = make_cluster()
    nodes = [cluster.add("--cores", cores) for cores in ("3", "1", "2")]
    for node in nodes:
        node.wait_answers()
    script = "for n = 1, 1999 do redis.call('INCR', KEYS[1]) end return redis.call('INCR', KEYS[1])"
    keys, rounds = "abcdefgh", itertools.count(1)
    with nodes[0].connect(60) as connection:

        def count():
            assert together(connection, *[("EVAL", script, "1", key) for key in keys]) == [2000 * next(rounds)] * len(keys)
            return parallel_commands(nodes[0]) and parallel_commands(nodes[2])

        eventually(count, "the gateway node and a follower execute scripts in parallel", timeout=60)
    assert parallel_commands(nodes[1]) == 0
    eventually(lambda: len({str(node.call("QUORATE", "DIGEST")) for node in nodes}) == 1, "the digests are equal")
