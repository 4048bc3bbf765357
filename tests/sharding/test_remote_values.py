"""Commands on keys of a log that their node lacks: they copy no large value, and reads write no log entry."""

import itertools

import pytest
from support.cluster import Cluster, eventually
from support.resp_client import ErrorReply, as_map

# More than a node may fetch from another, so a command fails if it tries.
HUGE = 260 << 20
SUM = """local sum = 0
for n = 1, ARGV[1] do sum = sum + redis.call('GET', 'price:' .. n) end
return sum"""


class Pair:
    """Two nodes that each host one shard. `node` hosts the keys with the tag `here`, and `other` those with the tag `away`."""

    def __init__(self, cluster):
        self.node, self.other = cluster.start(2).nodes

        def hosts():
            return [as_map(row)["nodes"] for row in self.node.ask("QUORATE", "SHARDS")]

        eventually(lambda: sorted(hosts()) == [[1], [2]] and self.node.status()["slots-to-move"] == 0, "each node hosts one shard", timeout=90)
        tags = (f"{{{n}}}" for n in itertools.count())
        self.here, self.away = (next(tag for tag in tags if hosts()[self.node.call("QUORATE", "SLOTS", "OF", tag)] == [host]) for host in (1, 2))

    def entries(self):
        """The entries of the logs of both shards."""
        return sum(row["applied"] for node in (self.node, self.other) for row in map(as_map, node.ask("QUORATE", "SHARDS")) if node.number in row["nodes"])

    def transact(self, *commands):
        with self.node.connect(timeout=60) as client:
            return client.pipeline([("MULTI",), *commands, ("EXEC",)])[-1]


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    settings = ["shards=2", "shard-placement=spread", "shard-groups=2", "replication-factor=1", "write-timeout=60000"]
    with Cluster(tmp_path_factory.mktemp("pair"), settings) as cluster:
        yield Pair(cluster)


@pytest.fixture
def pair(running):
    running.node.call("FLUSHALL", timeout=60)
    running.node.call("CONFIG", "SET", "fetch-value-max", "16kb")
    return running


def test_a_script_lists_keys_without_their_values(pair):
    pair.node.call("SETRANGE", f"{pair.away}huge", HUGE, "x", timeout=60)
    names = [f"{tag}cache:{n}" for tag in (pair.here, pair.away) for n in range(300)]
    pair.node.call("MSET", *(word for name in names for word in (name, 1)))
    size, listed = pair.transact(("DBSIZE",), ("KEYS", "*:7"))
    assert (size, sorted(listed)) == (601, sorted(name.encode() for name in names if name.endswith(":7")))

    purge = """local at, deleted = 0, 0
    repeat
        local page = redis.call('SCAN', at, 'MATCH', '*cache:*')
        at = page[1]
        for _, key in ipairs(page[2]) do deleted = deleted + redis.call('DEL', key) end
    until at == '0'
    return {deleted, redis.call('KEYS', '*')}"""
    assert pair.node.call("EVAL", purge, 0, timeout=60) == [600, [f"{pair.away}huge".encode()]]


@pytest.mark.extended
def test_fetched_values_of_undeclared_keys_must_fit_into_the_request_limit(pair):
    names = [f"{pair.away}text:{n}" for n in range(1, 201)]
    pair.node.call("MSET", *(word for name in names for word in (name, "x" * 10_000)), timeout=60)
    script = "for n = 1, 200 do redis.call('STRLEN', ARGV[1] .. n) end return redis.call('INCR', KEYS[1])"
    counter, prefix = f"{pair.here}n", f"{pair.away}text:"

    pair.node.call("CONFIG", "SET", "request-memory-max", "1mb")
    try:
        with pytest.raises(ErrorReply, match="must copy more keys"):
            pair.node.call("EVAL", script, 1, counter, prefix, timeout=60)
        assert pair.node.call("EVAL", script, 201, counter, *names, prefix, timeout=60) == 1
    finally:
        pair.node.call("CONFIG", "SET", "request-memory-max", 0)


@pytest.mark.parametrize("value_max", ["0", "16kb"])
def test_reads_of_quiet_keys_write_no_entry(pair, value_max):
    here, away = f"{pair.here}k", f"{pair.away}k"
    pair.node.call("CONFIG", "SET", "fetch-value-max", value_max)
    pair.node.call("MSET", here, 1, away, 2)
    one, both = (pair.node.call("SCRIPT", "LOAD", f"return redis.call('MGET', {keys})") for keys in ("KEYS[1]", "KEYS[1], KEYS[2]"))
    reads = [
        ([("MGET", here, away)], [b"1", b"2"]),
        ([("EXISTS", here, away)], 2),
        ([("GET", here), ("GET", away)] * 4, b"2"),
        ([("MULTI",), ("GET", here), ("STRLEN", away), ("EXEC",)], [b"1", 1]),
        ([("MULTI",), ("GET", away), ("STRLEN", away), ("EXEC",)], [b"2", 1]),
        ([("EVALSHA_RO", one, 1, away)], [b"2"]),
        ([("EVALSHA_RO", both, 2, here, away)], [b"1", b"2"]),
    ]
    with pair.node.connect() as client:
        for commands, last_reply in reads:

            def adds_no_entry(commands=commands, last_reply=last_reply):
                before = pair.entries()
                assert client.pipeline(commands)[-1] == last_reply
                return pair.entries() == before

            # The entries that end the earlier writes may still arrive.
            eventually(adds_no_entry, f"{commands[-2:]} adds no entry")


def test_a_read_without_locks_checks_its_watched_keys(pair):
    here, away = f"{pair.here}k", f"{pair.away}k"
    with pair.node.connect() as client:
        for changed, expected in ((f"{pair.away}other", [None]), (away, None)):
            client.call("WATCH", away)
            pair.other.call("SET", changed, 1)
            assert client.pipeline([("MULTI",), ("GET", here), ("EXEC",)])[-1] == expected


def test_a_blocked_read_of_two_logs_wakes_up_for_each_entry(pair):
    streams = [f"{pair.here}s", f"{pair.away}s"]
    with pair.node.connect() as reader:
        for n in range(1, 20):
            reader.send("XREAD", "BLOCK", 0, "STREAMS", *streams, 0, f"{n - 1}-1")
            pair.other.call("XADD", streams[1], f"{n}-1", "f", "x" * 3000)
            assert reader.receive()[0][1][0][0] == b"%d-1" % n


def test_a_transaction_on_remote_queues_is_atomic(pair):
    queue, done = f"{pair.away}q", f"{pair.here}done"
    pair.node.call("CONFIG", "SET", "fetch-value-max", 0)
    pair.node.call("QADD", queue, "x")
    token = pair.node.call("QPOP", queue, 60_000)[0][0]
    finish = [("INCR", done), ("QACK", queue, token), ("QADD", queue, "next")]

    failed = pair.transact(("ATOMIC",), *finish, ("INCR", queue))
    assert isinstance(failed, ErrorReply) and "WRONGTYPE" in str(failed)
    assert pair.transact(*finish)[:2] == [1, 1]
    assert "NOCLAIM" in str(pair.transact(*finish))
    assert pair.node.call("GET", done) == b"1"


def test_a_capture_records_the_writes_to_remote_keys_in_order(pair):
    stream, keys = f"{pair.here}changes", [f"user:{tag}" for tag in (pair.away, pair.here)]
    pair.node.call("CONFIG", "SET", "fetch-value-max", 0)
    pair.node.call("XCFGSET", stream, "CAPTURE", "user:*", "VALUES")
    pair.node.call("SET", keys[0], 1)
    pair.transact(("INCR", keys[0]), ("SET", keys[1], 3), ("INCRBY", keys[0], 2))
    pair.node.call("EVAL", "return redis.call('INCR', KEYS[1])", 2, *keys)

    assert [as_map(fields)["value"] for _, fields in pair.node.ask("XRANGE", stream, "-", "+")] == ["1", "2", "3", "4", "5"]


def test_a_capture_records_what_a_move_leaves_of_a_remote_list_if_that_is_small(pair):
    node, stream, far, near = pair.node, f"{pair.here}changes", f"list:{pair.away}", f"{pair.here}near"
    node.call("RPUSH", far, *(f"{n:01000}" for n in range(300)))
    node.call("XCFGSET", stream, "CAPTURE", "list:*", "VALUES")

    def recorded():
        with node.connect() as client:
            fields = client.call("XREVRANGE", stream, "+", "-", "COUNT", 1)[0][1]
        return dict(zip(fields[::2], fields[1::2], strict=True)).get(b"dump")

    node.call("LMOVE", far, near, "LEFT", "LEFT")
    assert recorded() is None
    node.call("LMPOP", 2, f"{pair.here}none", far, "LEFT", "COUNT", 250)
    assert recorded() == node.call("DUMP", far)
    pair.transact(("DEL", far), ("LMOVE", near, far, "LEFT", "LEFT"))
    assert recorded() == node.call("DUMP", far)


def test_a_script_that_finds_a_key_of_another_log_counts_no_error(pair):
    pair.node.call("CONFIG", "RESETSTAT")
    pair.node.call("EVAL", "return redis.call('INCR', ARGV[1])", 1, f"{pair.here}k", f"{pair.away}k")
    assert b"errorstat_" not in pair.node.call("INFO", "errorstats")


def test_keys_omits_a_deleted_remote_key_without_a_name(pair):
    for node in (pair.node, pair.other):
        node.call("SET", "", "x" * 100_000)
        with node.connect() as client:
            assert client.pipeline([("MULTI",), ("DEL", ""), ("KEYS", "*"), ("EXEC",)])[-1] == [1, []]


@pytest.mark.extended
@pytest.mark.slow_elections
def test_small_requests_work_beside_values_that_are_too_large_to_fetch(pair):
    node, here, away = pair.node, pair.here, pair.away
    grow = "for n = 1, 26 do redis.call(ARGV[1], KEYS[1], unpack({'*', 'f', string.rep('x', 2^20)}, ARGV[2])) end"
    node.call("XCFGSET", f"{away}changes", "CAPTURE", "user:*", "VALUES")
    for _ in range(10):
        node.call("EVAL", grow, 1, f"{away}changes", "XADD", 1, timeout=60)
        node.call("EVAL", grow, 1, f"{away}list", "RPUSH", 3, timeout=60)
    node.call("RPUSH", f"{away}list", "a", "b", "c", "d")
    node.call("XCFGSET", f"{away}lists", "CAPTURE", "*list", "VALUES")
    node.call("SETRANGE", f"{away}text", HUGE, "x", timeout=60)
    node.call("MSET", *(word for n in range(1, 41) for word in (f"price:{n}", 1)))

    assert node.call("SET", f"user:{here}", 1) == "OK"
    assert node.call("BRPOP", f"{here}none", f"{away}list", 0) == [f"{away}list".encode(), b"d"]
    assert node.call("LMOVE", f"{away}list", f"{here}list", "RIGHT", "LEFT") == b"c"
    assert pair.transact(("INCR", f"{here}n"), ("GETRANGE", f"{away}text", HUGE, -1), ("RPOP", f"{away}list")) == [1, b"x", b"b"]
    assert node.call("EVAL", "return redis.call('SET', KEYS[1], redis.call('RPOP', KEYS[2]))", 2, f"{here}last", f"{away}list") == "OK"
    assert node.call("XREAD", "STREAMS", f"{here}none", f"{away}changes", 0, "+")[0][1][0][1][-1] == b"1"
    assert node.call("EVAL", SUM, 0, 40, timeout=60) == 40
    with pytest.raises(ErrorReply, match="more than 256 MB"):
        node.call("RENAME", f"{away}text", f"{here}text")
    assert node.call("XCFGSET", f"{away}changes", "CAPTURE", "other:*") == "OK"
    assert node.call("DEL", f"{away}text", f"{away}list", f"{here}last") == 3


@pytest.mark.parametrize("value_max", ["0", "16kb"])
def test_reads_over_several_logs_count_for_eviction(pair, value_max):
    node, names = pair.node, {pair.node: f"{pair.here}k", pair.other: f"{pair.away}k"}
    node.call("CONFIG", "SET", "fetch-value-max", value_max, "maxmemory-policy", "allkeys-lfu", "lfu-log-factor", 0, "lfu-decay-time", 0)
    try:
        node.call("MSET", *(word for key in names.values() for word in (key, 1)))
        for _ in range(10):
            node.call("MGET", *names.values())
            pair.transact(*(("GET", key) for key in names.values()))
        eventually(lambda: all(host.call("OBJECT", "FREQ", key) >= 25 for host, key in names.items()), "both hosts count 20 reads")
    finally:
        node.call("CONFIG", "SET", "maxmemory-policy", "noeviction")
