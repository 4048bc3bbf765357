"""CLIENT MAINT_NOTIFICATIONS: what is pushed, and what redis-py and node-redis make of it."""

import itertools
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from compat.resp import Raw
from redis.backoff import NoBackoff
from redis.retry import Retry
from support.cluster import eventually


def listener(node, *words):
    c = Raw(node.port)
    c.call("HELLO", 3)
    assert c.call("CLIENT", "MAINT_NOTIFICATIONS", *words).value == b"OK"
    # Behind what its node has written down.
    c.call("PUBLISH", "nobody", "")
    c.call("SET", "k", 1)
    return c


@pytest.mark.slow_elections
def test_who_has_asked_is_told_on_every_node(cluster):
    leader = cluster.leader()
    node, other = cluster.others(leader)
    with Raw(node.port) as c:
        for words, error in [(["ON"], "RESP3"), (["maybe"], "syntax"), (["ON", "x"], "syntax"), (["ON", "moving-endpoint-type", "x"], "internal-ip")]:
            assert error in c.call("CLIENT", "MAINT_NOTIFICATIONS", *words).text
    direct, balanced, deaf = listener(node, "ON"), listener(node, "ON", "moving-endpoint-type", "none"), listener(node, "OFF")
    for line in (["FAILOVER"], ["NODE", "DRAIN", node.number]):
        leader.call("QUORATE", *line, timeout=30)
        for c in (direct, balanced):
            what, number, _seconds = c.read().value
            assert (what, c.read().value) == (b"FAILING_OVER", [b"FAILED_OVER", number])
    node.call("CONFIG", "SET", "moving-notice", 1)
    what, number, seconds, address = direct.read().value
    assert (what, seconds) == (b"MOVING", 1) and address.decode() in [f"{n.host}:{n.port}" for n in (leader, other)]
    assert balanced.read().value == [b"MOVING", number, 1, None]
    assert deaf.call("PING").value == b"PONG"
    # Who stays holds nothing up for ever.
    node.terminate()


@pytest.mark.slow_elections
def test_libraries_see_no_error_of_a_failover_and_a_rolling_restart(make_cluster, node_packages):
    cluster = make_cluster(["moving-notice=20"])
    # redis-py follows the host of MOVING, and keeps its port.
    cluster.ports = itertools.repeat(next(cluster.ports))
    for n in (1, 2, 3):
        cluster.add(host=f"127.0.0.{n}").wait_answers()
    cluster.wait_voters(3)
    first, ends = cluster.nodes[0], threading.Event()

    def count():
        client = redis.Redis(first.host, first.port, protocol=3, retry=Retry(NoBackoff(), 0))
        for n in itertools.count(1):
            assert client.incr("py") == n
            if ends.wait(0.005):
                return

    def both_go_on():
        def counts():
            assert js.poll() is None and not (py.done() and py.result())
            return [int(n or 0) for n in cluster.running[0].call("MGET", "py", "js")]

        before = counts()
        eventually(lambda: all(now > then + 3 for now, then in zip(counts(), before)), "both count")

    program = ["node", node_packages / "maintenance.js", f"redis://{first.host}:{first.port}"]
    with ThreadPoolExecutor() as pool, subprocess.Popen(program, stdin=subprocess.PIPE) as js:
        py = pool.submit(count)
        try:
            both_go_on()
            first.call("QUORATE", "FAILOVER")
            for node in cluster.nodes:
                node.terminate()
                both_go_on()
                node.restart()
                cluster.wait_voters(3)
            js.stdin.close()
            assert js.wait(20) == 0
        finally:
            ends.set()
            js.kill()
        py.result()
    # redis-py waits for the end of each notice.
    for timer in threading.enumerate():
        if isinstance(timer, threading.Timer) and timer.function.__name__ == "handle_node_moved_notification":
            timer.cancel()


@pytest.mark.slow_elections
def test_a_denied_request_for_notifications_is_not_in_the_acl_log(make_cluster):
    (node,) = make_cluster().start(1).nodes
    node.call("ACL", "SETUSER", "app", "on", ">secret", "~*", "+get")
    with Raw(node.port) as c:
        c.call("HELLO", 3, "AUTH", "app", "secret")
        assert "NOPERM" in c.call("CLIENT", "MAINT_NOTIFICATIONS", "ON").text
        assert node.call("ACL", "LOG") == []
        assert "NOPERM" in c.call("CLIENT", "ID").text
        assert len(node.call("ACL", "LOG")) == 1
