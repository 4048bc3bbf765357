"""An oversized reply, a slow command and a client that does not read, on the paths that relay replies: regions, the proxy, the console."""

import re
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.active_regions import SECRET, order
from support.cluster import HTTP_OFFSET, eventually
from support.console import ask
from support.resp_client import ErrorReply, encode

pytestmark = pytest.mark.slow_elections
MB = 1 << 20
VALUE = bytes(range(256)) * (MB // 256)
PATHS = ["region", "proxy", "pinned proxy"]


def peak(node):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())[1]) << 10


def held(node):
    return int(node.info("memory")["mem_forwarded_replies"])


@pytest.fixture
def start(make_cluster, start_proxy):
    """Returns the node with the data, and the process that relays its replies."""

    def region(name, environment):
        cluster = make_cluster([SECRET, f"region={name}", "shard-logs=shared", "write-timeout=30000"])
        cluster.environment = environment
        return cluster.start(1).nodes[0]

    def both(path, bug=None):
        home = region("east", {})
        if path == "region":
            relay = region("west", {"QUORATE_INJECT_BUG": bug} if bug else {})
            order(relay, "JOIN", f"127.0.0.1:{home.port}")
        else:
            relay = start_proxy(home.port).wait_fit([home])
        home.call("SET", "big", VALUE)
        eventually(lambda: relay.call("STRLEN", "big") == MB, "the relay serves")
        return home, relay

    return both


def connect(relay, path):
    c = relay.connect(timeout=60)
    if path == "pinned proxy":
        c.call("CLIENT", "REPLY", "ON")
    return c


@pytest.mark.extended_except("proxy")
@pytest.mark.parametrize("path", PATHS)
def test_oversized_replies_slow_commands_and_clients_that_do_not_read(start, path):
    home, relay = start(path)
    home.call("SADD", "set", VALUE)
    before = peak(relay)
    with connect(relay, path) as c, connect(relay, path) as other:
        oversized, long_error = c.pipeline([("SRANDMEMBER", "set", -2000), ("EVAL", "return {err='MINE ' .. ('x'):rep(100000)}", 1, "big")])
        assert "the reply has more than" in str(oversized)
        assert str(long_error) == "MINE " + "x" * 100_000

        # The home is stopped, so the command is as slow as the test needs.
        home.stop()
        c.send("STRLEN", "big")
        assert relay.call("PING") if path == "region" else relay.page()
        home.cont()
        assert c.receive() == MB

        # The rest of the pipeline exceeds the socket buffers, and begins with a command that waits for the forwarded ones.
        padding = [b"%d" % n + VALUE[:16_000] for n in range(1000)]
        c.sock.sendall(encode("GET", "big") * 200 + b"".join(encode("ECHO", text) for text in padding))
        c.sock.shutdown(socket.SHUT_WR)
        assert all(other.call("GET", "big") == VALUE for _ in range(20))
        assert all(c.receive() == VALUE for _ in range(200))
        assert all(c.receive() == text for text in padding)
    assert peak(relay) - before < 150 * MB


@pytest.mark.parametrize("bug", [None, "ForwardingWithoutBackPressure"])
def test_a_region_holds_and_counts_a_bounded_part_of_a_large_reply(start, bug):
    home, relay = start("region", bug)
    if bug and "BREAKS ITS PROMISES" not in relay.log():
        pytest.skip("this build has no injected bugs")
    with relay.connect(timeout=60) as c:
        c.send("MGET", *["big"] * 60)
        eventually(lambda: held(relay) > (40 if bug else 15) * MB, "the reply is counted")
        assert all(relay.call("GET", "big") == VALUE for _ in range(20))
        assert (held(relay) <= 19 * MB) == (bug is None)
        assert c.receive() == [VALUE] * 60 and held(relay) == 0

        if not bug:
            c.send("MGET", *["big"] * 100)
            eventually(lambda: held(relay) > 15 * MB, "the reply waits")
            home.kill()
            with pytest.raises(ConnectionError):
                c.receive()
            eventually(lambda: held(relay) == 0, "the memory is free")


def test_the_audit_log_of_the_home_names_each_client(start):
    home, relay = start("region")
    for name in ("ann", "bob"):
        with relay.connect(timeout=60) as c:
            c.call("ACL", "SETUSER", name, ">hidden")
            (line,) = (line for line in home.log().splitlines() if f"SETUSER {name}" in line)
            assert f"client=127.0.0.1:{c.sock.getsockname()[1]} " in line and "hidden" not in line
    with pytest.raises(ErrorReply, match="NOAUTH"):
        home.call("QUORATE", "LINK", "FOR", "127.0.0.1:1", 0)


def test_the_console_never_copies_large_elements(start):
    home, relay = start("region")
    for _ in range(8):
        home.call("RPUSH", "list", VALUE)
    order(home, "WAIT", 1, 60_000)
    for node in (home, relay):
        sent = int(home.info("stats")["total_net_output_bytes"])
        status, page = ask(node, "key?name=list")
        assert status == 200 and page["cut"] == {f"/{n}": MB for n in range(8)}
        assert int(home.info("stats")["total_net_output_bytes"]) - sent < MB

    # Neither a browser that does not read nor a slow command delays other requests.
    before = peak(relay)
    with socket.create_connection(("127.0.0.1", relay.port + HTTP_OFFSET)) as browser, ThreadPoolExecutor() as pool:
        browser.sendall(b"GET /dashboard/key?name=list HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n" * 1000)
        assert all(ask(relay, "key?name=list")[0] == 200 for _ in range(10))
        home.stop()
        slow = pool.submit(ask, relay, "key?name=list")
        assert ask(relay, "slow")[0] == 200
        home.cont()
        assert slow.result()[0] in (200, 503)
    assert peak(relay) - before < 50 * MB


@pytest.mark.extended
@pytest.mark.parametrize("path", ["proxy", "pinned proxy"])
def test_a_pipeline_beyond_the_read_ahead_of_the_proxy_does_not_stall(make_cluster, start_proxy, path):
    home = make_cluster().start(1).nodes[0]
    home.call("SET", "big", VALUE)
    relay = start_proxy(home.port, "--set", "queue-memory-limit=1gb").wait_fit([home])
    with connect(relay, path) as c:
        c.sock.sendall(encode("GET", "big") * 100 + encode("EXISTS", VALUE) * 200)
        assert all(c.receive() == VALUE for _ in range(100))
        assert all(c.receive() == 0 for _ in range(200))
