"""HOTKEYS beside Redis 8.8; COMMANDLOG, CLIENT CAPA, the filters of CLIENT, SCRIPT SHOW and BYPOLYGON beside Valkey 9.1."""

import random
import shlex
from contextlib import ExitStack

import pytest
from support.cluster import eventually
from support.resp_client import Connection, ErrorReply, as_map
from test_newer_random import grammar, node, start  # noqa: F401

HOTKEYS = """
    GET; STOP; RESET; START; START COUNT 3 METRICS 1 CPU; START METRICS 0 CPU; START METRICS 3 CPU NET CPU; START METRICS 2 CPU
    START METRICS 2 CPU cpu; START METRICS 1 disk; START METRICS 1 CPU COUNT 65; START METRICS 1 CPU COUNT; START METRICS 1 CPU DURATION 0
    START METRICS 1 NET SAMPLE 0; START METRICS 1 NET what 1; START metrics 2 disk net; START METRICS 1 CPU; RESET; STOP; STOP; RESET; GET
"""
FILTERS = """
    NAME one; NOT-NAME one; NAME ''; LIB-NAME lib; NOT-LIB-NAME lib; LIB-VER 2; NOT-LIB-VER 2; DB 3; NOT-DB 3; CAPA r; NOT-CAPA r; FLAGS P
    FLAGS eT; FLAGS N; NOT-FLAGS e; FLAGS S; TYPE pubsub; TYPE primary; NOT-TYPE normal; USER other; NOT-USER default; IP 127.0.0.1
    NOT-IP 127.0.0.1; IDLE 1000; MAXAGE 1000; ID {one} {two}; NOT-ID {one} {three}; ID {one} {two} DB 0; ADDR {addr}; NOT-ADDR {addr}
    NOT-LADDR {addr}; SKIPME yes; DB 16; DB x; IDLE 0; IDLE x; FLAGS Z; CAPA x; USER nobody; TYPE what; NAME; NOT-IDLE 1; SKIPME what
"""


def lines(text):
    return [shlex.split(line) for line in text.replace("\n", ";").split(";") if line.strip()]


def call(connection, *line):
    (reply,) = connection.pipeline([line])
    return f"-{reply}" if isinstance(reply, ErrorReply) else reply


def beside(name, node):  # noqa: F811
    servers = start(name, node.port)
    servers.connections(2)
    with Connection(("127.0.0.1", servers.redis_port)) as theirs, Connection(("127.0.0.1", node.port)) as ours:
        yield theirs, ours
    servers.stop()


@pytest.fixture(scope="module")
def redis(node):  # noqa: F811
    yield from beside("redis", node)


@pytest.fixture(scope="module")
def valkey(node):  # noqa: F811
    yield from beside("valkey", node)


def hot_keys(c):
    return as_map(c.call("HOTKEYS", "GET")[0])


def test_hotkeys_is_that_of_redis(redis):
    theirs, ours = ([call(c, "HOTKEYS", *line) for line in lines(HOTKEYS)] for c in redis)
    assert ours == theirs
    reports = []
    for c in redis:
        c.call("HOTKEYS", "START", "METRICS", 2, "CPU", "NET", "COUNT", 2)
        for line in [("SET", "large", "x" * 1000), ("GET", "large"), ("GET", "small"), *[("MSET", "a", "y" * 101, "a2", 1)] * 3, ("GET", "a")]:
            c.call(*line)
        c.call("HOTKEYS", "STOP")
        c.call("GET", "large")
        reports.append(hot_keys(c))
    theirs, ours = reports
    assert list(ours) == list(theirs) and len(ours["by-cpu-time-us"]) == 4
    for field in ("tracking-active", "sample-ratio", "selected-slots", "by-net-bytes", "total-net-bytes"):
        assert ours[field] == theirs[field], field


def test_hotkeys_selects_slots_samples_and_ends(redis):
    _, c = redis
    # The slots of a and b are 15495 and 3300.
    c.call("HOTKEYS", "START", "METRICS", 1, "NET", "SAMPLE", 4, "SLOTS", 3, 15495, 1, 2)
    c.pipeline([("EXISTS", "a"), ("EXISTS", "b")] * 1000)
    report = hot_keys(c)
    assert report["selected-slots"] == [[1, 2], [15495]] and report["net-bytes-all-commands-selected-slots"] == 27 * 1000
    key, size = report["by-net-bytes"]
    assert key == b"a" and size == report["net-bytes-sampled-commands-selected-slots"] and 27 * 100 < size < 27 * 500
    replies = c.pipeline([("MULTI",), ("HOTKEYS", "STOP"), ("HOTKEYS", "START", "METRICS", 1, "CPU", "DURATION", 1), ("EXEC",)])
    assert replies[-1] == ["OK", "OK"]
    eventually(lambda: hot_keys(c)["tracking-active"] == 0, "the duration passes")
    assert hot_keys(c)["collection-duration-ms"] == 1000


def test_commandlog_is_that_of_valkey(valkey):
    def run(c):
        c.call("CONFIG", "SET", "commandlog-request-larger-than", 200, "commandlog-reply-larger-than", 3000, "commandlog-large-reply-max-len", 2)
        sent = [("SET", "k", "x" * 3000), ("SET", "s", 1), ("GET", "s"), ("GET", "k"), ("MGET", "k", "s"), ("GETSET", "k", "y" * 300)]
        for line in sent:
            c.call(*line)
        logs = [[entry[2:4] for entry in c.call("COMMANDLOG", "GET", -1, kind)] for kind in ("large-request", "LARGE-REPLY")]
        others = "LEN large-reply; RESET large-reply; LEN large-reply; LEN large-request; GET 0 slow; GET -2 slow; GET 1 what; LEN what"
        return logs, [call(c, "COMMANDLOG", *line) for line in lines(others)]

    theirs, ours = map(run, valkey)
    assert ours == theirs and [len(log) for log in ours[0]] == [2, 2]
    c = valkey[1]
    call(c, "AUTH", "p" * 300)
    assert b"ppp" not in repr(c.call("COMMANDLOG", "GET", -1, "large-request")).encode()
    c.call("CONFIG", "SET", "commandlog-execution-slower-than", 0)
    c.call("CONFIG", "SET", "slowlog-log-slower-than", -1)
    assert c.call("COMMANDLOG", "GET", 5, "slow") == c.call("SLOWLOG", "GET", 5) != []


def test_client_filters_are_those_of_valkey(valkey):
    def names(reply):
        return reply if isinstance(reply, str) else sorted(name for name in ("one", "two", "three", "me") if f" name={name} ".encode() in reply)

    def run(c):
        c.pipeline([("ACL", "SETUSER", "other", "on", "nopass", "+@all", "&*"), ("CLIENT", "SETNAME", "me")])
        with ExitStack() as stack:
            clients = {name: stack.enter_context(Connection(c.address)) for name in ("one", "two", "three")}
            ids = {name: client.pipeline([("CLIENT", "SETNAME", name), ("CLIENT", "ID")])[1] for name, client in clients.items()}
            one, two, three = clients.values()
            one.pipeline([("SELECT", 3), ("CLIENT", "SETINFO", "LIB-NAME", "lib"), ("CLIENT", "CAPA", "future", "REDIRECT")])
            two.pipeline([("CLIENT", "SETINFO", "LIB-VER", 2), ("CLIENT", "NO-EVICT", "on"), ("CLIENT", "NO-TOUCH", "on")])
            three.pipeline([("AUTH", "other", "x"), ("SUBSCRIBE", "news")])
            filters = lines(FILTERS.format(addr="{}:{}".format(*two.sock.getsockname()), **ids))
            listed = [names(call(c, "CLIENT", "LIST", *line)) for line in filters]
            assert b" capa=r" in one.call("CLIENT", "INFO")
            killed = [c.call("CLIENT", "KILL", *line) for line in (["NAME", "me"], ["CAPA", "r", "DB", 3], ["ID", ids["two"], ids["three"], "NOT-FLAGS", "P"])]
            with pytest.raises(OSError):
                one.call("PING")
            return listed, killed

    theirs, ours = map(run, valkey)
    assert ours == theirs


def test_script_show_is_that_of_valkey(valkey):
    def run(c):
        sha = c.call("SCRIPT", "LOAD", "#!lua\nreturn 1")
        return [call(c, "SCRIPT", "SHOW", name) for name in (sha, sha.upper(), "0" * 40, "short")]

    theirs, ours = map(run, valkey)
    assert ours == theirs


def test_polygons_are_those_of_valkey(valkey):
    rng, found = random.Random(1), 0
    for _ in range(40):
        x, y, size = rng.uniform(-170, 170), rng.uniform(-60, 60), 10 ** rng.uniform(-3, 0)

        def point():
            return [round(x + rng.uniform(-size, size), 7), round(y + rng.uniform(-size, size), 7)]

        places, count = [word for n in range(60) for word in (*point(), n)], rng.randint(3, 8)
        area = ["BYPOLYGON", count, *[number for _ in range(count) for number in point()]]
        sent = [("DEL", "g"), ("GEOADD", "g", *places), ("GEOSEARCH", "g", *area, "ASC", "WITHDIST", "WITHHASH"), ("GEOSEARCH", "g", *area, "COUNT", 2)]
        theirs, ours = (c.pipeline([*sent, ("GEOSEARCHSTORE", "d", "g", *area), ("ZRANGE", "d", 0, -1)]) for c in valkey)
        assert ours == theirs, area
        found += len(ours[2])
    assert found > 100
    area = "BYPOLYGON 3 0 0 1 1 2 0"
    invalid = f"BYPOLYGON 2 0 0 1 1; BYPOLYGON x 0 0 1 1 2 0; BYPOLYGON 3 0 0 1 1 2 89; BYPOLYGON 3 0 0 1 1 2 x; FROMLONLAT 0 0 {area}; {area} BYRADIUS 1 m"
    theirs, ours = ([call(c, "GEOSEARCH", "g", *line) for line in lines(invalid)] for c in valkey)
    assert ours == theirs


def test_command_docs_has_the_options_of_valkey(node):  # noqa: F811
    servers = start("valkey", node.port)
    try:
        theirs, ours = map(grammar, servers.connections(2))
    finally:
        servers.stop()
    names = b"CLIENT|LIST CLIENT|KILL CLIENT|CAPA GEOSEARCH GEOSEARCHSTORE CLUSTERSCAN SCRIPT|SHOW COMMANDLOG|GET PSYNC SYNC REPLCONF".split()
    assert {entry for entry in theirs if entry[0] in names} - ours == set()
    assert {(b"SENTINEL", None), (b"BITOP", b"ANDOR"), (b"HOTKEYS|START", b"SAMPLE"), (b"FLUSHALL", b"SLOTS")} <= ours
