"""What has come since Redis 7.2, beside a real Redis 8.8 and Valkey 9.1, which tools/install-tools fetches."""

import os
import sys

import pytest
from differential.driver import ROOT, Run, Servers, describe, unordered
from servers import Cluster

STEPS = 20_000 if os.environ.get("QUORATE_LONG") else 1200
# Seconds since 1970. Deadlines are past or far away, so that replies do not depend on the clock.
FAR = 4_000_000_000
UNORDERED = PAIRS = {b"hgetall"}
EXPECTED = [
    (lambda w, theirs, ours: w[0] == b"XDELEX" and (theirs.value, ours.value) == ([2], [-1]), "Redis says of a missing entry that a group needs it"),
    (lambda w, theirs, ours: w[0] == b"OBJECT" and ours.value == b"hashtable", "only large hashes have deadlines"),
    (lambda w, theirs, ours: w[0] == b"OBJECT" and theirs.value in (b"listpackex", b"hashtable"), "they convert before they know that a field gets one"),
    (lambda w, theirs, ours: w[0] == b"OBJECT" and {theirs.value, ours.value} <= {b"raw", b"embstr"}, "their bound depends on the key"),
]


@pytest.fixture(scope="module")
def node():
    cluster = Cluster(1, ["appendfsync=everysec"])
    yield cluster.nodes[0]
    cluster.stop()


@pytest.fixture(scope="module", params=["redis", "valkey"])
def servers(request, node):
    program = ROOT / ".tools" / request.param / "bin" / f"{request.param}-server"
    if not program.exists():
        pytest.skip("tools/install-tools fetches newer servers where micromamba is installed")
    s = Servers(node.port, program)
    s.is_redis = request.param == "redis"
    yield s
    s.stop()


def of_fields(r):
    key, names = r.key("h", 3), [f"f{r.randrange(5)}" for _ in range(r.randint(1, 3))]
    fields, pairs = [r.case("fields"), len(names), *names], [word for name in names for word in (name, r.randrange(9))]
    at = r.choice([1, FAR, FAR + 1, FAR + 2, FAR + 3])
    until, condition = r.choice([["EXAT", at], ["PXAT", at * 1000], ["PX", 0], []]), r.maybe(r.choice(["NX", "XX", "GT", "LT"]), chance=0.5)
    return r.choice([
        ["HSET", key, *pairs], ["HSETNX", key, *pairs[:2]], ["HINCRBY", key, names[0], 1], ["HDEL", key, *names], ["HGETALL", key],
        ["HEXPIREAT", key, at, *condition, *fields], ["HPEXPIREAT", key, at * 1000, *condition, *fields],
        [r.choice(["HEXPIRE", "HPEXPIRE"]), key, 0, *condition, *fields], [r.choice(["HTTL", "HPTTL"]), key, "FIELDS", 1, "none"],
        ["HEXPIRETIME", key, *fields], ["HPEXPIRETIME", key, *fields], ["HPERSIST", key, *fields], ["HGETDEL", key, *fields],
        ["HGETEX", key, *(until or r.maybe("PERSIST", chance=0.7)), *fields], ["HSCAN", key, 0, "NOVALUES", "MATCH", names[0], "COUNT", 99],
        ["HSETEX", key, *r.maybe(r.choice(["FNX", "FXX"])), *(until or r.maybe("KEEPTTL", chance=0.5)), "FIELDS", len(names), *pairs],
    ])


def of_others(r, is_redis):
    key, n, z, entry = f"s{r.randrange(3)}", r.randrange(3), f"z{r.randrange(2)}", f"{r.randint(1, 9)}-1"
    how = r.choice(["KEEPREF", "DELREF", "ACKED"])
    both = [
        ["MSETEX", 2, key, n, "s1", 1, *r.maybe(r.choice(["NX", "XX"])), *r.choice([[], ["KEEPTTL"], ["EXAT", FAR], ["PXAT", 1]])],
        ["SET", key, r.randrange(3), "IFEQ", n], ["EXPIRETIME", key], ["ZADD", z, n, key], ["XADD", "x", entry, "f", n], ["XREAD", "STREAMS", "x", "+"],
    ]
    redis = [
        ["SET", key, 1, "IFNE", n], ["SET", key, 2, r.choice(["IFDEQ", "IFDNE"]), "0" * 16], ["DIGEST", key], ["DELEX", key, r.choice(["IFEQ", "IFNE"]), n],
        ["INCREX", key, "BYINT", n, "UBOUND", 3, *r.maybe("SATURATE"), *r.maybe("EXAT", FAR)],
        [r.choice(["ZUNION", "ZINTER"]), 2, z, "z0", *r.maybe("WEIGHTS", 2, n), "AGGREGATE", "COUNT", "WITHSCORES"],
        ["XGROUP", "CREATE", "x", "g", 0, "MKSTREAM"], ["XREADGROUP", "GROUP", "g", "c", "STREAMS", "x", ">"], r.choice([["DEL", "x"], ["XLEN", "x"]]),
        ["XDELEX", "x", how, "IDS", 1, entry], ["XACKDEL", "x", "g", how, "IDS", 1, entry], ["XNACK", "x", "g", "FAIL", "IDS", 1, entry],
    ]
    return r.choice(both + (redis if is_redis else [["DELIFEQ", key, n], ["ZSCAN", z, 0, "NOSCORES"]]))


def words(line):
    return [word if isinstance(word, bytes) else str(word).encode() for word in line]


@pytest.mark.extended_except("redis-3", "valkey-2")
@pytest.mark.parametrize("protocol", [2, 3])
def test_replies_are_theirs(servers, protocol):
    run = Run(servers, sys.modules[__name__], protocol, protocol)
    r = run.words
    for step in range(STEPS):
        line = words(of_fields(r))
        # Errors are those of Redis. A spoilt time from now would depend on the clock.
        is_timeless = not {b"PX", b"HEXPIRE", b"HPEXPIRE", b"HTTL", b"HPTTL", b"HSCAN"} & set(line)
        run.step([word.replace(b"\0", b"").replace(b"\xff\r\n", b"?") for word in r.spoilt(line)] if servers.is_redis and is_timeless else line)
        run.step(words(of_others(r, servers.is_redis)))
        if step % 100 == 0:
            run.compare_contents()
    run.close()
    assert not run.differences, "\n".join(describe(d) for d in run.differences[:5])
    assert run.errors < STEPS / 2


@pytest.mark.parametrize("servers", ["redis"], indirect=True)
def test_events_and_their_fields_are_those_of_redis(servers):
    run, listeners = Run(servers, sys.modules[__name__], 1, 2), servers.connections(2)
    run.both("CONFIG", "SET", "notify-keyspace-events", "KEghnSTIV")
    for listener in listeners:
        listener.call("PSUBSCRIBE", "*")

    def heard(listener, last):
        messages = [listener.read().value[2:]]
        while messages[-1] != last:
            messages.append(listener.read().value[2:])
        return messages

    for _ in range(300):
        name, _key, *rest = of_fields(run.words)
        run.both(name, "h", *rest)
        run.both("HSET", "{h}end", "f", 1)
        theirs, ours = (heard(listener, [b"__subkeyspaceevent@0__:hset|{h}end", b"1:f"]) for listener in listeners)
        assert ours == theirs, [name, *rest]
    run.both("SET", "counter", 1, "EX", 9000)
    for _ in range(2):
        run.both("INCREX", "counter", "PERSIST")
    run.both("HSETEX", "brief", "PX", 50, "FIELDS", 1, "a", 1)
    theirs, ours = (heard(listener, [b"__keyevent@0__:del", b"brief"]) for listener in listeners)
    assert ours == theirs
    run.both("CONFIG", "SET", "notify-keyspace-events", "")


@pytest.mark.parametrize("count", [3, 700])
def test_payloads_keep_the_deadlines_of_fields(servers, count):
    theirs, ours = servers.connections(2)
    names = [f"f{n}" for n in range(count)]
    theirs.call("DEL", "h")
    for n, name in enumerate(names):
        theirs.call("HSETEX", "h", *(["PXAT", FAR * 1000 - n] if n % 3 else []), "FIELDS", 1, name, n)
    for source, target in [(theirs, ours), (ours, theirs)][: 1 + servers.is_redis]:
        assert target.call("RESTORE", "h", 0, source.call("DUMP", "h").value, "REPLACE").value == b"OK"
        assert target.call("HPEXPIRETIME", "h", "FIELDS", count, *names).value == [FAR * 1000 - n if n % 3 else -1 for n in range(count)]
        assert unordered(target.call("HGETALL", "h"), True) == unordered(source.call("HGETALL", "h"), True)


@pytest.mark.parametrize("servers", ["redis"], indirect=True)
def test_a_stream_comes_with_its_producers_and_what_was_given_back(servers):
    theirs, ours = servers.connections(2)
    numbered = [["XADD", "q", "IDMP", producer, 1, "*", "f", "v"] for producer in "ba"]
    theirs.call("XGROUP", "CREATE", "q", "g", 0, "MKSTREAM")
    ids = [theirs.call(*line).value for line in numbered]
    theirs.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", "q", ">")
    assert theirs.call("XNACK", "q", "g", "FAIL", "IDS", 1, ids[0]).value == 1
    assert ours.call("RESTORE", "q", 0, theirs.call("DUMP", "q").value).value == b"OK"
    for line in [*numbered, ["XPENDING", "q", "g"], ["XAUTOCLAIM", "q", "g", "d", 3_600_000, 0]]:
        assert ours.call(*line).raw == theirs.call(*line).raw, line


@pytest.mark.parametrize("servers", ["redis"], indirect=True)
def test_the_table_of_commands_is_that_of_redis(servers):
    theirs, ours = servers.connections(2)
    for name in "hexpire hpexpire hexpireat hpexpireat httl hpttl hexpiretime hpexpiretime hpersist hgetex hsetex hgetdel msetex".split():
        assert ours.call("COMMAND", "INFO", name).value[0][:8] == theirs.call("COMMAND", "INFO", name).value[0][:8]
