"""Pipelines of all kinds of commands, while shards come, move and go: each reply is that of the command at its place."""

import collections
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.cluster import eventually
from support.resp_client import encode

pytestmark = pytest.mark.slow_elections

SHARED = [f"shared{n}" for n in range(2)]
UNDECLARED = "redis.call('SET', ARGV[1], 'v') return redis.call('INCR', KEYS[1])"


def draw(rng, name, counts):
    """Some commands with their replies. Only this client changes the keys in `counts`."""
    own, (a, b), word = rng.choice(list(counts)), rng.sample(SHARED, 2), b"%d" % rng.getrandbits(30)
    if rng.random() < 0.6:
        n = counts[own] = counts[own] + 1
        return rng.choice([
            [(["INCR", own], n)],
            [(["MSET", a, "v", own, n], "OK")],
            [(["EVAL", UNDECLARED, 1, own, a], n), (["ECHO", word], word), (["GET", own], b"%d" % n)],
            [(["MULTI"], "OK"), (["GET", a], "QUEUED"), (["INCR", own], "QUEUED"), (["EXEC"], [b"v", n])],
        ])
    value, queue = b"%d" % counts[own], f"{name}:queue".encode()
    return rng.choice([
        [(["ECHO", word], word)],
        [(["SELECT", 1], "OK"), (["GET", own], None), (["SELECT", 0], "OK")],
        [(["CLIENT", "SETNAME", word], "OK"), (["CLIENT", "GETNAME"], word)],
        [(["GET", own], value)],
        [(["GET", a], b"v"), (["PING", word], word), (["GET", a], b"v")],
        [(["SET", a, "v"], "OK")],
        [(["MGET", own, a, b], [value, b"v", b"v"])],
        [(["WATCH", a], "OK"), (["GET", own], value), (["UNWATCH"], "OK")],
        [(["RPUSH", queue, word], 1), (["BLPOP", *rng.choice([[], ["none"]]), queue, 0], [queue, word])],
        [(["PUBLISH", "nobody", word], 0)],
        [([rng.choice(["READONLY", "READWRITE"])], "OK")],
    ])


def talk(node, number, stop):
    rng, expected, answered = random.Random(number), collections.deque(), 0
    counts = {f"client{number}:{n}": 0 for n in range(3)}
    with node.connect(timeout=60) as c:
        c.call("MSET", *(word for pair in counts.items() for word in pair))
        while expected or not stop.is_set():
            if not stop.is_set() and len(expected) < 4:
                lines = [line for _ in range(rng.randint(1, 3)) for line in draw(rng, f"client{number}", counts)]
                c.sock.sendall(b"".join(encode(*command) for command, _ in lines))
                expected.extend(lines)
            for _ in range(rng.randint(0, len(expected))):
                command, reply = expected.popleft()
                assert c.receive() == reply, f"{command} at node {node.number}, before {expected}"
                answered += 1
    return answered


@pytest.mark.extended_except("3-*")
@pytest.mark.parametrize(("nodes", "setting"), [(3, "pipeline-order=slot"), (4, "shard-placement=spread")])
@pytest.mark.separate_logs
def test_replies_fit_their_commands(make_cluster, nodes, setting):
    cluster = make_cluster(["shards=1", "write-timeout=50000", setting]).start(nodes)
    first, stop = cluster.nodes[0], threading.Event()
    first.call("MSET", *(word for key in SHARED for word in (key, "v")))
    with ThreadPoolExecutor(30) as pool:
        clients = [pool.submit(talk, cluster.nodes[number % 2], number, stop) for number in range(30)]
        try:
            for count in (5, 2):
                first.call("QUORATE", "SHARDS", count, timeout=60)
                eventually(lambda: first.status()["slots-to-move"] == 0, "all has moved", timeout=180)
        finally:
            stop.set()
        assert sum(client.result() for client in clients) > 100
