"""Several cores: clients notice neither that their connections move between threads, nor that other threads apply their entries."""

import random
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from cluster import eventually
from resp_client import ErrorReply, encode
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


def test_what_another_core_applies_is_answered_and_counted(restless):
    node = restless()
    eventually(lambda: node.call("SET", "large", b"x" * 100_000) and "apply" in threads(node), "another core applies")
    with node.connect(60) as connection, node.connect() as monitor:
        assert connection.call("GETSET", "large", "small") == b"x" * 100_000
        connection.call("CONFIG", "SET", "slowlog-log-slower-than", "0")
        monitor.call("MONITOR")
        script = "for n = 1, 300 do redis.call('INCR', KEYS[1]) end return redis.call('LPUSH', KEYS[1], 1)"
        with pytest.raises(ErrorReply, match="WRONGTYPE"):
            connection.call("EVAL", script, "1", "count")
        assert sum('lua] "INCR" "count"' in monitor.receive() for _ in range(302)) == 300
        assert [b"LPUSH", b"count", b"1"] in [slow[3] for slow in connection.call("SLOWLOG", "GET")]
        assert node.info("commandstats")["cmdstat_incr"].startswith("calls=300,")
        assert node.info("errorstats")["errorstat_WRONGTYPE"] == "count=1"
        with pytest.raises(ErrorReply, match="stack overflow"):
            connection.call("EVAL", "local function f() string.gsub('x', 'x', f) end f()", "1", "count")
    eventually(lambda: "apply" not in threads(node), "a thread with nothing to do ends")
    assert node.call("INCR", "count") == 301


def test_heavy_entries_of_several_shards_go_to_other_cores(make_cluster):
    node = make_cluster(["shards=4"]).add("--cores", "3")
    node.wait_answers()
    script = "for n = 1, 1999 do redis.call('INCR', KEYS[1]) end return redis.call('INCR', KEYS[1])"

    def count(key):
        with node.connect(60) as connection:
            connection.call("DEL", key)
            assert [connection.call("EVAL", script, "1", key) for _ in range(8)] == list(range(2000, 16_001, 2000))

    with ThreadPoolExecutor(8) as pool:
        eventually(lambda: list(pool.map(count, "abcdefgh")) and "apply" in threads(node), "another core applies", timeout=60)
