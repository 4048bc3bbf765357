"""One database on several shards, as its operators and applications see it."""

import contextlib
import json
import random
import subprocess
import threading
import time
import urllib.request

import pytest
from support import variety
from support.cluster import binary, eventually
from support.load import Load
from support.resp_client import ErrorReply
from support.shards import grow, shards

# test_shared_log.py covers the other layout.
pytestmark = pytest.mark.separate_logs

KEYS = [f"account{n}" for n in range(8)]


def page(node, name):
    with urllib.request.urlopen(f"http://{node.host}:{node.port + 3000}/{name}", timeout=10) as answer:
        return answer.read().decode()


@pytest.fixture
def sharded(make_cluster):
    """Three nodes with four shards, all of them led."""
    cluster = make_cluster(["shards=4"])
    cluster.start(3)
    eventually(lambda: all(shard[b"leader"] for shard in shards(cluster.nodes[2])), "all shards are led")
    return cluster


def test_shards_are_told_of_and_their_leaders_are_spread(sharded):
    node = sharded.nodes[1]
    assert node.call("MSET", *(word for key in KEYS for word in (key, "100"))) == "OK"
    eventually(lambda: len({shard[b"leader"] for shard in shards(node)}) == 3, "all nodes lead", timeout=30)
    eventually(lambda: sum(shard[b"keys"] for shard in shards(node)) == len(KEYS), "all parts are done")
    eventually(lambda: sum(shard["keys"] for shard in json.loads(page(node, "status"))["shards"]) == len(KEYS), "/status counts them")
    text = subprocess.run([binary(), "status", "--addr", f"{node.host}:{node.port}"], capture_output=True, text=True, check=True).stdout
    assert text.count("shard ") == 4 and "leads, slots" in text


@pytest.mark.extended
def test_money_moves_between_shards_while_nodes_die(sharded):
    with sharded.nodes[0].connect() as connection:
        connection.call("MSET", *(word for key in KEYS for word in (key, "100")))
    ends, seen, moved, errors = threading.Event(), [], [0], set()

    def transfer(number):
        seeded = random.Random(number)
        while not ends.is_set():
            try:
                with sharded.nodes[number % 3].connect(timeout=10) as connection:
                    while not ends.is_set():
                        a, b = seeded.sample(KEYS, 2)
                        for line in (("MULTI",), ("DECRBY", a, "5"), ("INCRBY", b, "5"), ("EXEC",)):
                            connection.call(*line)
                        moved[0] += 1
            except (OSError, ErrorReply) as error:
                errors.add(getattr(error, "code", None))
                time.sleep(0.05)

    def look():
        while not ends.is_set():
            try:
                with sharded.nodes[0].connect(timeout=10) as connection:
                    while not ends.is_set():
                        seen.append(sum(map(int, connection.call("MGET", *KEYS))))
            except (OSError, ErrorReply) as error:
                errors.add(getattr(error, "code", None))
                time.sleep(0.05)

    threads = [threading.Thread(target=transfer, args=(n,), daemon=True) for n in range(3)] + [threading.Thread(target=look, daemon=True)]
    for thread in threads:
        thread.start()
    for victim in (sharded.nodes[1], sharded.nodes[2]):
        before = moved[0]
        victim.kill()
        eventually(lambda before=before: moved[0] > before + 20 and len(seen) > 20, "transfers go on", timeout=30)
        victim.launch()
        victim.wait_answers()
    ends.set()
    for thread in threads:
        thread.join(30)
    assert len(seen) > 20 and set(seen) == {100 * len(KEYS)}
    assert errors <= {None, "LOADING"}


def test_all_shards_come_back_with_all_nodes(sharded):
    lines = [("SET", f"k{n}", str(n)) for n in range(500)]
    with sharded.nodes[0].connect() as connection:
        for line in lines:
            connection.send(*line)
        assert all(connection.receive() == "OK" for _ in lines)
    for node in sharded.nodes:
        node.begin_kill()
    for node in sharded.nodes:
        node.process.wait(10)
        node.launch()
    for node in sharded.nodes:
        node.wait_answers()
    with sharded.nodes[2].connect(timeout=30) as connection:
        assert connection.call("DBSIZE") == 500
        assert connection.call("MGET", *(f"k{n}" for n in range(500))) == [b"%d" % n for n in range(500)]


def test_what_is_sent_at_once_takes_effect_in_its_order(sharded):
    """A worker that gets a job finds what was written before it, in whatever shard."""
    missing, ends = [], threading.Event()

    def work():
        with sharded.nodes[1].connect(timeout=30) as connection:
            while not ends.is_set():
                job = connection.call("RPOP", "queue")
                if job and connection.call("HGET", job, "what") is None:
                    missing.append(job)

    worker = threading.Thread(target=work)
    worker.start()
    with sharded.nodes[0].connect(timeout=30) as connection:
        for n in range(0, 300, 15):
            for job in range(n, n + 15):
                connection.send("HSET", f"job{job}", "what", "work")
                connection.send("LPUSH", "queue", f"job{job}")
            assert not [reply for reply in (connection.receive() for _ in range(30)) if isinstance(reply, ErrorReply)]
        eventually(lambda: connection.call("LLEN", "queue") == 0, "all jobs are taken", timeout=30)
    ends.set()
    worker.join(30)
    assert missing == []


def test_a_shard_that_nobody_writes_to_keeps_no_log_of_others(make_cluster):
    cluster = make_cluster(["shards=3", "segment-size=1mb", "snapshot-log-size=1mb", "log-keep-size=1mb"])
    node = cluster.add()
    node.wait_answers()
    value = "v" * 100_000

    def log_bytes():
        return float(next(line for line in page(node, "metrics").splitlines() if line.startswith("quorate_log_bytes ")).split()[1])

    with node.connect(timeout=30) as connection:
        for _ in range(400):
            assert connection.call("SET", "one", value) == "OK"
    eventually(lambda: log_bytes() < 12e6, "the log of 40 MB was given up", timeout=30)
    node.kill()
    node.restart()
    with node.connect(timeout=30) as connection:
        assert connection.call("STRLEN", "one") == 100_000


def blocked(node):
    return int(node.info("clients")["blocked_clients"])


def test_a_cluster_grows_under_load_while_its_leader_dies(make_cluster):
    cluster = make_cluster(["shards=1", "write-timeout=30000"]).start(3)
    leader = cluster.leader()
    node, other = cluster.others(leader)
    with node.connect(timeout=60) as connection:
        connection.call("SELECT", 1)
        for begin in range(0, 20_000, 1000):
            connection.call("MSET", *(word for n in range(begin, begin + 1000) for word in (f"k{n}", "v" * 300)))
        with Load([node, other], clients=8) as load:
            node.call("QUORATE", "SHARDS", 3)
            while left := node.status()["slots-to-move"]:
                assert connection.call("DBSIZE") == 20_000
                if left < 9000 and leader.alive:
                    leader.kill()
            grow(node, 5)
        assert not load.errors()
        assert len(set(connection.call("KEYS", "*"))) == 20_000
    if not leader.alive:
        leader.restart()
    load.assert_kept(leader)
    cluster.assert_digests_equal()
    assert all(shard[b"keys"] > 3000 for shard in shards(leader))
    assert sorted(slot for first, last, *_ in node.call("CLUSTER", "SLOTS") for slot in range(first, last + 1)) == list(range(16384))
    for count, why in ((0, "shards"), (129, "128"), ("many", "shards")):
        with pytest.raises(ErrorReply, match=why):
            node.call("QUORATE", "SHARDS", count)


def test_all_slots_have_a_node_during_an_election(make_cluster):
    cluster = make_cluster(["shards=3"]).start(3)
    dead, node, last = cluster.nodes
    eventually(lambda: {row[2][1] for row in node.call("CLUSTER", "SLOTS")} == {each.port for each in cluster.nodes}, "each node leads")
    with node.connect() as connection:
        dead.kill()
        deadline = time.monotonic() + 60
        while not {shard[b"leader"] for shard in shards(node)} <= {node.number, last.number}:
            assert time.monotonic() < deadline, "no leader was elected"
            assert sum(end - first + 1 for first, end, *_ in connection.call("CLUSTER", "SLOTS")) == 16384


def test_all_that_belongs_to_a_key_moves_with_it(make_cluster):
    node = make_cluster(["shards=1", "enable-debug-command=yes"]).start(1).nodes[0]
    variety.send(node, 2, "moves", 150)
    node.call("FUNCTION", "LOAD", "#!lua name=lib\nredis.register_function('get', function(keys) return redis.call('GET', keys[1]) end)")
    sha, session = node.call("SCRIPT", "LOAD", "return redis.call('GET', KEYS[1])"), node.call("ONCE")
    # All of `{a}` goes to the last shard; `b` stays.
    assert node.call("ONCE", session, 1, "INCR", "{a}count") == 1
    lock, lease = node.call("LOCK", "{a}lock", 600_000), node.call("GETLEASE", "{a}page", 600_000)[1]
    node.call("QADD", "{a}jobs", "work")
    node.call("SETRANGE", "{x}large", 20 << 20, "x")
    before = node.call("DEBUG", "DIGEST")
    with node.connect(60) as one, node.connect(60) as both, node.connect() as watcher:
        one.send("BLPOP", "{a}list", 0)
        both.send("BLPOP", "{a}other", "b", 0)
        watcher.call("WATCH", "{a}watched")
        node.call("SET", "{a}watched", 1)
        node.call("DEL", "{a}watched")
        eventually(lambda: blocked(node) == 2, "both wait")
        grow(node, 4)
        assert node.call("DEBUG", "DIGEST") == before
        node.call("RPUSH", "{a}list", 1)
        node.call("RPUSH", "{a}other", 2)
        assert (one.receive(), both.receive()) == ([b"{a}list", b"1"], [b"{a}other", b"2"])
        assert watcher.pipeline([("MULTI",), ("SET", "{a}watched", 2), ("EXEC",)])[-1] is None
    assert node.call("ONCE", session, 1, "INCR", "{a}count") == 1
    assert node.call("EVALSHA", sha, 1, "{a}count") == node.call("FCALL", "get", 1, "{a}count") == b"1"
    assert node.call("SET", "{a}page", "filled", "IFTOKEN", lease) == "OK"
    assert node.call("LOCK", "{a}lock", 1000) is None and node.call("LOCK", "{a}next", 1000) > lock
    assert node.call("QPOP", "{a}jobs", 1000)[0][2] == b"work"
    assert node.call("QUORATE", "SLOTS")[-1] == [b"pinned", b"{x}large", b"shard", 0]
    eventually(lambda: "move-value-max" in str(node.status()["warnings"]), "the operator hears of it")
    node.call("CONFIG", "SET", "move-value-max", "64mb")
    eventually(lambda: node.call("QUORATE", "SLOTS", "OF", "{x}large") == 3, "it follows")
    assert node.call("STRLEN", "{x}large") == (20 << 20) + 1


def test_who_waits_for_keys_of_several_shards_is_served_in_turn(sharded):
    node, other = sharded.nodes[:2]
    with contextlib.ExitStack() as stack:
        workers = [stack.enter_context(node.connect(30)) for _ in range(5)]
        for number, worker in enumerate(workers, 1):
            worker.send("BLPOP", "a", "b", 0)
            eventually(lambda number=number: blocked(node) == number, "it waits")
        workers.pop(1).close()
        eventually(lambda: blocked(node) == 4, "who has left waits no more")
        other.call("SET", "b", "no list")
        other.call("RPUSH", "a", *range(5))
        assert [worker.receive()[1] for worker in workers] == [b"0", b"1", b"2", b"3"]
    assert other.call("LRANGE", "a", 0, -1) == [b"4"]


def entries(node):
    """How many all logs have."""
    return sum(shard[b"applied"] for shard in shards(node))


def test_any_number_follow_streams_of_several_shards_and_write_no_entries(sharded):
    node = sharded.nodes[0]
    with contextlib.ExitStack() as stack:
        followers, before = [stack.enter_context(node.connect(60)) for _ in range(300)], entries(node)
        for follower in followers:
            follower.send("XREAD", "BLOCK", 0, "STREAMS", "a", "b", "c", "$", "$", "$")
        eventually(lambda: blocked(node) == 300, "all wait")
        sharded.nodes[1].call("XADD", "b", "1-1", "f", "v")
        assert all(follower.receive() == [[b"b", [[b"1-1", [b"f", b"v"]]]]] for follower in followers)
        assert entries(node) - before < 300


def test_pops_on_empty_keys_of_several_shards_write_no_entries(make_cluster):
    node = make_cluster(["shards=4"]).start(1).nodes[0]
    node.call("RPUSH", "{a}taken", "job")
    for pop in "BRPOP a b c 0.001", "BZPOPMIN a b c 0.001", "BLMOVE b {a}taken LEFT LEFT 0.001":
        before = entries(node)
        assert [node.call(*pop.split()) for _ in range(20)] == [None] * 20
        assert entries(node) - before < 20, pop

    node.call("RPUSH", "c", "job")
    node.call("CONFIG", "RESETSTAT")
    assert node.call("BRPOP", "a", "b", "c", 1) == [b"c", b"job"]
    assert node.info("commandstats")["cmdstat_brpop"].startswith("calls=1,")


def test_each_of_many_readers_of_a_group_over_shards_gets_an_entry(make_cluster):
    node = make_cluster(["shards=4", "write-timeout=60000"]).start(1).nodes[0]
    for key in "abc":
        node.call("XGROUP", "CREATE", key, "g", "$", "MKSTREAM")
    with contextlib.ExitStack() as stack:
        workers = [stack.enter_context(node.connect(60)) for _ in range(100)]
        for n, worker in enumerate(workers):
            worker.send("XREADGROUP", "GROUP", "g", n, "COUNT", 1, "BLOCK", 0, "STREAMS", *"abc", *">>>")
        eventually(lambda: blocked(node) == 100, "all wait", timeout=60)
        node.call("EVAL", "for n = 1, 100 do redis.call('XADD', KEYS[1], n, 'f', 'v') end", 1, "b")
        assert len({worker.receive()[0][1][0][0] for worker in workers}) == 100


def test_claims_that_do_not_wait_share_their_entries(sharded):
    node = sharded.nodes[0]
    for name in ("LOCK", "GETLEASE", "QPOP"):
        before = entries(node)
        with node.connect(60) as connection:
            replies = connection.pipeline([(name, f"{{{name}}}{n}", 60_000) for n in range(500)])
        assert not any(isinstance(reply, ErrorReply) for reply in replies)
        assert entries(node) - before < 250, name


def test_jobs_and_captures_reach_other_shards(sharded):
    node = sharded.nodes[1]
    node.call("XGROUP", "CREATE", "changes", "group", "$", "MKSTREAM")
    node.call("XCFGSET", "changes", "CAPTURE", "account*")
    for key in KEYS:
        node.call("QADD", "jobs", f"INCR {key}", "CALL")
    eventually(lambda: all(node.call("MGET", *KEYS)), "all jobs are done")
    time.sleep(1.5)  # what is not done would be due again
    assert node.call("MGET", *KEYS) == [b"1"] * len(KEYS)
    assert sorted(fields[5].decode() for _, fields in node.call("XRANGE", "changes", "-", "+")) == KEYS
    node.call("DEL", "changes")
    assert [node.call("INCR", key) for key in KEYS] == [2] * len(KEYS) and not node.call("EXISTS", "changes")


def test_pipelines_that_need_order_only_by_slot_get_their_replies_in_order(sharded):
    node = sharded.nodes[1]
    node.call("CONFIG", "SET", "pipeline-order", "slot")
    writes = [line for n in range(1, 40) for key in KEYS for line in (("INCR", key), ("ECHO", n), ("GET", key))]
    with node.connect() as connection:
        assert connection.pipeline(writes) == [reply for n in range(1, 40) for _ in KEYS for reply in (n, b"%d" % n, b"%d" % n)]
        assert connection.pipeline([("APPEND", key, key) for key in KEYS] + [("EXISTS", *KEYS)]) == [10] * 8 + [8]
        assert connection.pipeline([("GET", key) for key in KEYS]) == [f"39{key}".encode() for key in KEYS]


@pytest.mark.extended
@pytest.mark.slow_elections
def test_a_watch_holds_while_others_keep_holding_all_shards(make_cluster):
    nodes = make_cluster(["shards=2", "write-timeout=60000"]).start(3).nodes
    with nodes[2].connect(timeout=60) as c, contextlib.ExitStack() as stack:
        others = [stack.enter_context(node.connect(timeout=60)) for node in nodes * 2]
        c.call("SET", "watched", 1)
        for other in others:
            other.call("SELECT", 1)
        for _ in range(15):
            for other in others * 4:
                other.send("FLUSHDB")
            others[0].receive()
            assert c.pipeline([("WATCH", "watched"), ("MULTI",), ("PING",), ("EXEC",)])[-1] == ["PONG"]
            for other in (others * 4)[1:]:
                other.receive()
