"""`maxmemory`: the leader judges, keys go through the log, every replica agrees (R12)."""

import itertools
import random
import threading
import time

import pytest

from support.cluster import SHARDS, eventually
from support.resp_client import ErrorReply

pytestmark = pytest.mark.slow_elections

MB = 1 << 20
ALL = ["allkeys-lru", "allkeys-lfu", "allkeys-random"]
VOLATILE = ["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl"]
NOT_APPLIED = ("NOQUORUM", "OVERLOADED", "LOADING", "UNKNOWN")
# Of a value; with its key it takes about a quarter more.
VALUE_BYTES = 1000


def judged(node):
    """What the leader compares with maxmemory."""
    info = node.info("memory")
    return int(info["used_memory"]) - int(info["mem_not_counted_for_evict"])


def evicted(node):
    return int(node.info("stats")["evicted_keys"])


def limit(leader, room, policy):
    """Sets maxmemory so that `room` bytes are left. Returns it."""
    leader.call("CONFIG", "SET", "maxmemory", 0)
    leader.call("CONFIG", "SET", "maxmemory-policy", policy)
    if SHARDS > 1:
        # Some megabytes come once: the table for WATCH of each shard, and room around the entries that the log has in memory.
        with leader.connect(timeout=30) as client:
            for _ in range(120):
                fill(client, "warm", 100)
            client.call("DEL", *(f"warm{n}" for n in range(100)))
        leader.call("DBSIZE")
    bytes_max = judged(leader) + room
    leader.call("CONFIG", "SET", "maxmemory", bytes_max)
    return bytes_max


def fill(connection, prefix, count, *options):
    """Sets so many keys. Returns the errors."""
    errors = []
    for start in range(0, count, 100):
        commands = [
            ("SET", f"{prefix}{n}", random.randbytes(VALUE_BYTES // 2).hex(), *options) for n in range(start, start + 100)
        ]
        errors += [reply for reply in connection.pipeline(commands) if reply != "OK"]
    return errors


def assert_full_digests_equal(cluster):
    cluster.wait_caught_up()
    first, *others = [node.full_digest() for node in cluster.running]
    assert all(other[1] == first[1] for other in others if other[0] == first[0]), (first, others)
    cluster.assert_digests_equal()


def counts(cluster):
    return {node.call("DBSIZE") for node in cluster.running}


def at_rest(node):
    """How many keys there are, if none has gone for a while."""
    before = node.call("DBSIZE")
    time.sleep(0.3)
    return before if node.call("DBSIZE") == before else None


@pytest.mark.extended_except("allkeys-lfu", "allkeys-random")
@pytest.mark.parametrize("policy", ALL)
def test_keys_go_and_memory_stays_below_the_limit(make_cluster, policy):
    node = make_cluster().start(1).nodes[0]
    bytes_max = limit(node, 4 * MB, policy)
    with node.connect(timeout=30) as client:
        assert not fill(client, "k", 12_000)
    eventually(lambda: judged(node) <= bytes_max, "it is below the limit")
    # What is below the limit may have an entry under way that takes more: then these two are not of one moment.
    eventually(lambda: node.call("DBSIZE") + evicted(node) == 12_000, "every key is there or counted, once")
    left = eventually(lambda: at_rest(node), "what was under way is over")
    # Four megabytes hold some three thousand of them: neither hardly any nor nearly all have gone.
    assert 1000 < left < 6000, left
    # Without writes nothing goes.
    time.sleep(0.5)
    assert node.call("DBSIZE") == left


@pytest.mark.extended_except("volatile-lru", "volatile-ttl")
@pytest.mark.parametrize("policy", VOLATILE)
def test_only_keys_with_a_deadline_go(make_cluster, policy):
    node = make_cluster().start(1).nodes[0]
    limit(node, 4 * MB, policy)
    with node.connect(timeout=30) as client:
        assert not fill(client, "stays", 2000)
        assert not fill(client, "goes", 8000, "EX", 10_000)
        assert evicted(node) > 3000
        assert client.call("EXISTS", *[f"stays{n}" for n in range(2000)]) == 2000
        # When none of them is left, what needs memory is refused.
        errors = fill(client, "more", 10_000)
        assert errors and all(error.code == "OOM" for error in errors), errors[:3]
        eventually(lambda: node.info("keyspace")["db0"].split(",")[1] == "expires=0", "no key with a deadline is left")
        with pytest.raises(ErrorReply, match="^OOM "):
            # What transactions over shards had taken is free again.
            for n in range(4000 if SHARDS > 1 else 0):
                client.call("SET", f"rest{n}", "v" * 1000)
            client.call("SET", "b", 1)
        assert client.call("GET", "stays0")
        # More than the commands under way were above the limit when the last key had gone.
        assert client.call("DEL", *[f"stays{n}" for n in range(2000)]) == 2000
        eventually(lambda: client.call("SET", "b", 1) == "OK", "memory is there again")


def test_the_cache_of_the_log_does_not_count_as_data(make_cluster):
    """The allocator rounds each of these entries up by a fifth."""
    node = make_cluster().start(1).nodes[0]
    with node.connect(timeout=30) as client:
        client.call("SET", "k", "v" * 66_000)
        before = judged(node)
        for _ in range(200):
            client.call("SET", "k", "v" * 66_000)
        eventually(lambda: judged(node) - before < MB, "only the key counts")


def test_noeviction_refuses_on_every_node_alike(cluster):
    leader = cluster.leader()
    early = []
    for node in cluster.nodes:
        node.call("SET", f"k{node.number}", "v")
        early.append(node.connect())
        assert early[-1].call("MULTI") == "OK"
        assert early[-1].call("SET", "k1", "w") == "QUEUED"
    leader.call("CONFIG", "SET", "maxmemory", 1)
    for node, transaction in zip(cluster.nodes, early, strict=True):
        with transaction, pytest.raises(ErrorReply, match="^EXECABORT .*OOM "):
            transaction.call("EXEC")
        with node.connect() as client:
            with pytest.raises(ErrorReply, match="^OOM command not allowed when used memory > 'maxmemory'.$"):
                client.call("SET", "k1", "w")
            assert client.call("GET", f"k{node.number}") == b"v"
            client.call("MULTI")
            client.call("DEL", "k1")
            with pytest.raises(ErrorReply, match="^OOM command not allowed when used memory > 'maxmemory'.$"):
                client.call("SET", "k1", "w")
            with pytest.raises(ErrorReply, match="^EXECABORT Transaction discarded because of previous errors.$"):
                client.call("EXEC")
            with pytest.raises(ErrorReply, match="^OOM .* script: "):
                client.call("EVAL", "return redis.call('SET', KEYS[1], 1)", 1, "k1")
            with pytest.raises(ErrorReply, match="^OOM allow-oom flag is not set on the script"):
                client.call("EVAL", "#!lua\nreturn 1", 0)
            assert client.call("EVAL", "#!lua flags=allow-oom\nreturn redis.call('SET', KEYS[1], 1)", 1, "x") == "OK"
    assert leader.call("DEL", "k1", "k2", "k3", "x") == 4
    # Whoever is asked, it is the leader's memory that counts, and the limit is the cluster's.
    cluster.others(leader)[0].call("CONFIG", "SET", "maxmemory", 0)
    for node in cluster.nodes:
        assert node.call("SET", f"k{node.number}", "v") == "OK"
    assert_full_digests_equal(cluster)


def test_a_used_key_outlives_thousands_of_others(make_cluster):
    node = make_cluster().start(1).nodes[0]
    node.call("CONFIG", "SET", "maxmemory-samples", 10)
    for policy in "allkeys-lru", "allkeys-lfu":
        node.call("FLUSHALL")
        limit(node, 15 * MB // 4, policy)
        hot = [f"hot{n}" for n in range(50)]
        used, stop = threading.Event(), threading.Event()

        def use():
            with node.connect(timeout=30) as reader:
                while not stop.is_set():
                    reader.pipeline([("GET", key) for key in hot])
                    used.set()

        with node.connect(timeout=30) as client:
            client.pipeline([("SET", key, "v" * VALUE_BYTES) for key in hot])
            # LRU tells seconds apart: what comes now is older than what is used from then on.
            assert not fill(client, "old", 2000)
            time.sleep(2.1)
            user = threading.Thread(target=use)
            user.start()
            try:
                assert used.wait(30)
                # Those that go for it are fewer than the old ones, by a quarter: some of them are there to the end.
                assert not fill(client, "new", 2000)
            finally:
                stop.set()
                user.join()
            left = client.call("EXISTS", *hot)
        assert evicted(node) > 1000 // SHARDS
        assert left >= 45, (policy, left)


@pytest.mark.extended_except("allkeys-lru")
@pytest.mark.parametrize("policy", [*ALL, *VOLATILE])
def test_replicas_agree_on_what_went_while_leaders_die(cluster, policy):
    """Writers on all nodes, every policy, and the leader is killed in the middle."""
    leader = cluster.leader()
    limit(leader, 3 * MB, policy)
    stop, wrong = threading.Event(), []

    def write(node, number):
        rng = random.Random(number)
        while not stop.is_set():
            try:
                with node.connect() as client:
                    while not stop.is_set():
                        commands = []
                        for _ in range(20):
                            key = f"k{rng.randrange(20_000)}"
                            deadline = ("EX", rng.randrange(1000, 2000)) if rng.random() < 0.8 else ()
                            commands.append(("SET", key, "x" * rng.randrange(2 * VALUE_BYTES), *deadline))
                            commands.append(("GET", f"k{rng.randrange(20_000)}"))
                            commands.append(("RPUSH", f"l{rng.randrange(50)}", "y" * 50))
                        for reply in client.pipeline(commands):
                            if isinstance(reply, ErrorReply) and reply.code not in (*NOT_APPLIED, "OOM"):
                                wrong.append(reply)
                        # What they write must be replayed below, on a machine that does much else.
                        time.sleep(0.02)
            except OSError:
                time.sleep(0.1)

    writers = [threading.Thread(target=write, args=(node, node.number)) for node in cluster.nodes]
    for writer in writers:
        writer.start()
    try:
        eventually(lambda: evicted(leader) > 200, "keys go", timeout=60)
        leader.kill()
        new = cluster.leader(not_=leader, timeout=60)
        before = evicted(new)
        # The new leader has its own memory to look after.
        limit_now = judged(new) + MB
        new.call("CONFIG", "SET", "maxmemory", limit_now)
        eventually(lambda: evicted(new) > before + 200, "keys go under the new leader", timeout=60)
        leader.launch().wait_answers(timeout=120)
    finally:
        stop.set()
        for writer in writers:
            writer.join()
    assert not wrong, wrong[:3]
    assert_full_digests_equal(cluster)
    eventually(lambda: len(counts(cluster)) == 1, "all have as many keys")


def test_eviction_tells_who_watches(cluster):
    """A key that is evicted between WATCH and EXEC has changed."""
    leader = cluster.leader()
    other = cluster.others(leader)[0]
    with other.connect() as client:
        client.call("SET", "watched", "v", "EX", 1000)
        assert client.call("WATCH", "watched") == "OK"
        leader.call("CONFIG", "SET", "maxmemory-policy", "volatile-ttl")
        leader.call("CONFIG", "SET", "maxmemory", 1)
        eventually(lambda: other.call("EXISTS", "watched") == 0, "it is evicted")
        leader.call("CONFIG", "SET", "maxmemory", 0)
        client.call("MULTI")
        client.call("SET", "then", 1)
        assert client.call("EXEC") is None
    assert other.call("EXISTS", "then") == 0


def test_who_reads_behind_a_jump_over_the_limit_finds_room_made(make_cluster):
    """As in Redis, where a command evicts what the one before it made too much. The hash tag keeps both keys in one log."""
    node = make_cluster().start(1).nodes[0]
    for n in range(10):
        limit(node, MB, "volatile-random")
        with node.connect() as connection:
            connection.call("SET", f"short-lived:{{{n}}}", "v", "EX", 1000)
            connection.call("SETBIT", f"large:{{{n}}}", 32 * MB, 1)
            assert connection.call("EXISTS", f"short-lived:{{{n}}}") == 0
        node.call("CONFIG", "SET", "maxmemory", 0)


def test_what_is_evicted_is_freed_bit_by_bit_and_not_more_goes_meanwhile(make_cluster):
    """A large value takes a while to free: keys that came after it do not go for it too."""
    node = make_cluster().start(1).nodes[0]
    with node.connect(timeout=60) as client:
        for start in range(0, 300_000, 1000):
            client.call("RPUSH", "large", *[f"element-{n:040}" for n in range(start, start + 1000)])
        client.call("EXPIRE", "large", 10)
        client.call("PEXPIRE", "large", 3_000_000)
        fill(client, "{large}", 2000, "EX", 10_000)
        bytes_max = judged(node) - 2 * MB
        client.call("CONFIG", "SET", "maxmemory-policy", "volatile-ttl")
        client.call("CONFIG", "SET", "maxmemory", bytes_max)
        eventually(lambda: judged(node) < bytes_max, "it is below the limit")
    assert node.call("EXISTS", "large") == 0
    assert (node.call("DBSIZE"), evicted(node)) == (2000, 1)


def used_and_resident(node):
    used = int(node.info("memory")["used_memory"])
    status = open(f"/proc/{node.process.pid}/status").read()
    return used, next(int(line.split()[1]) for line in status.splitlines() if line.startswith("VmRSS")) * 1024


def is_within_a_tenth(node):
    used, resident = used_and_resident(node)
    return abs(resident - used) <= resident / 10


SHAPES = {
    "nothing": (0, None),
    "strings": (300_000, lambda n: ("SET", f"key:{n}", "x" * 100)),
    "large strings": (1600, lambda n: ("SET", f"key:{n}", "x" * 100_000)),
    "hashes": (40_000, lambda n: ("HSET", f"key:{n}", *[part for i in range(n % 50 + 1) for part in (f"field{i}", "v" * 20)])),
    "one hash": (400_000, lambda n: ("HSET", "key", f"field{n}", n)),
    "one sorted set": (400_000, lambda n: ("ZADD", "key", n, f"member{n}")),
}


@pytest.mark.extended_except("nothing", "large strings")
@pytest.mark.parametrize("shape", SHAPES)
def test_used_memory_is_what_the_process_holds_for_each_kind(make_cluster, figures, shape):
    node = make_cluster().start(1).nodes[0]
    count, command = SHAPES[shape]
    with node.connect(timeout=60) as client:
        for start in range(0, count, 400):
            client.pipeline([command(n) for n in range(start, min(count, start + 400))])
        numbers = itertools.count(count)

        def grows_within_a_tenth():
            """The bound holds while data grows. An idle node frees its log cache, whose pages can stay resident."""
            for _ in range(4):
                client.pipeline([command(next(numbers)) for _ in range(count // 1000)])
            return is_within_a_tenth(node)

        eventually(grows_within_a_tenth, "it is within a tenth of VmRSS", timeout=20, interval=0.5)
    used, resident = used_and_resident(node)
    figures(used_mb=round(used / MB, 1), resident_mb=round(resident / MB, 1), ratio=round(used / resident, 3))


@pytest.mark.extended
def test_used_memory_is_what_the_process_holds(make_cluster, figures):
    """Within a tenth, on 300 MB of all kinds of keys."""
    node = make_cluster().start(1).nodes[0]
    rng = random.Random(1)
    with node.connect(timeout=60) as client:
        for start in range(0, 120_000, 400):
            commands = []
            for n in range(start, start + 400):
                kind = n % 6
                if kind == 0:
                    commands.append(("SET", f"string:{n}", "x" * rng.randrange(20, 4000)))
                elif kind == 1:
                    commands.append(("SET", f"short:{n}", n, "EX", 100_000))
                elif kind == 2:
                    commands.append(("RPUSH", f"list:{n}", *["e" * rng.randrange(100) for _ in range(40)]))
                elif kind == 3:
                    pairs = [part for i in range(rng.randrange(1, 150)) for part in (f"field{i}", "v" * rng.randrange(40))]
                    commands.append(("HSET", f"hash:{n}", *pairs))
                elif kind == 4:
                    commands.append(("SADD", f"set:{n}", *[rng.randrange(10**9) for _ in range(rng.randrange(1, 200))]))
                else:
                    scored = [part for i in range(rng.randrange(1, 200)) for part in (i, f"member{rng.randrange(10**6)}")]
                    commands.append(("ZADD", f"sorted:{n}", *scored))
            assert not [reply for reply in client.pipeline(commands) if isinstance(reply, ErrorReply)]

    used, resident = used_and_resident(node)
    figures(used_mb=used / MB, resident_mb=resident / MB, ratio=used / resident)
    assert used > 250 * MB, used
    # A batch or a snapshot in the making may be in the way for a moment.
    eventually(lambda: is_within_a_tenth(node), "used_memory is within a tenth of VmRSS", timeout=20, interval=0.5)
    assert int(node.info("memory")["used_memory_rss"]) > used * 0.9
    # What is deleted is seen to be gone at once, although the system does not get all of it back.
    node.call("FLUSHALL", timeout=60)
    eventually(lambda: used_and_resident(node)[0] < used / 3, "used_memory has fallen")
