"""Origins: keys that come from an HTTP source, and go there. The source is a small server of the test, on this machine."""

import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.cluster import binary, eventually, free_ports
from support.origin import Source
from support.resp_client import ErrorReply


@pytest.fixture
def source():
    source = Source()
    yield source
    source.close()


def origin(source, options=""):
    return f"origin=user: http://127.0.0.1:{source.server_port}/u/ ttl=60000 {options}"


def errors(call):
    with pytest.raises(ErrorReply) as caught:
        call()
    return str(caught.value)


@pytest.mark.slow_elections
def test_one_asks_for_all(make_cluster, source):
    cluster = make_cluster([origin(source)]).start(3)
    source.values["/u/7"] = b"Ann"
    source.delay = 0.5
    with ThreadPoolExecutor(50) as pool:
        asked = [pool.submit(cluster.nodes[n % 3].call, "GET", "user:7") for n in range(50)]
        assert {answer.result() for answer in asked} == {b"Ann"}
    assert source.asked == ["/u/7"]
    assert 50_000 < cluster.nodes[0].call("PTTL", "user:7") <= 60_000
    source.delay = 0
    source.values["/u/a%2Fb%20%C3%A9"] = b"odd"
    node = cluster.nodes[1]
    # What is there already, is no string, or has no origin, is nobody's business.
    node.call("SET", "other:1", "x")
    node.call("RPUSH", "user:list", "x")
    keys = ("user:a/b é", "other:1", "user:7", "user:none", "user:list", "other:2", "user:")
    assert node.call("MGET", *keys) == [b"odd", b"x", b"Ann", None, None, None, None]
    assert sorted(source.asked[1:]) == ["/u/a%2Fb%20%C3%A9", "/u/none"]
    assert errors(lambda: node.call("GET", "user:..")).startswith("ORIGINDOWN")
    # Neither transactions nor other commands ask.
    with node.connect() as client:
        assert [client.call("MULTI"), client.call("GET", "user:8"), client.call("EXEC")][-1] == [None]
        assert client.call("EVAL", "return redis.call('GET', 'user:8')", 0) is None
        assert client.call("STRLEN", "user:8") == 0
    assert len(source.asked) == 3


def test_an_old_answer_is_not_kept(make_cluster, source):
    node = make_cluster([origin(source)]).start(1).nodes[0]
    source.values["/u/7"] = b"old"
    source.delay = 0.7
    source.may_answer.clear()
    with ThreadPoolExecutor(1) as pool:
        asked = pool.submit(node.call, "GET", "user:7")
        eventually(lambda: source.asked, "the source is asked")
        source.values["/u/7"] = b"new"
        assert node.call("DEL", "user:7") == 0
        source.may_answer.set()
        assert node.call("GET", "user:7") == b"new"
        # It was on its way when the key was deleted.
        assert asked.result() == b"old"
    assert node.call("GET", "user:7") == b"new"


def test_what_is_not_there_and_who_does_not_answer(make_cluster, source):
    cluster = make_cluster([origin(source)]).start(3)
    node, other = cluster.nodes[:2]
    assert node.call("GET", "user:7") is None
    source.values["/u/7"] = b"Ann"
    # Nobody remembers that it was not there.
    assert node.call("GET", "user:7") == b"Ann"

    source.status, source.asked = 503, []
    assert errors(lambda: node.call("GET", "user:8")) == "ORIGINDOWN the origin of user:*: it answers 503"
    # For a second nobody asks for it again, on any node.
    assert "asked again in a second" in errors(lambda: other.call("GET", "user:8"))
    assert len(source.asked) == 1
    source.status = 302
    assert "redirects are not followed" in errors(lambda: node.call("GET", "user:9"))
    assert source.asked == ["/u/8", "/u/9"]
    source.status = None
    source.values["/u/large"] = bytes(9 << 20)
    assert "more than 8 MiB" in errors(lambda: node.call("GET", "user:large"))
    source.values["/u/slow"], source.delay = b"x", 7
    assert "in time" in errors(lambda: node.call("GET", "user:slow"))
    source.delay = 0

    port = source.server_port
    source.close()
    assert "ORIGINDOWN" in errors(lambda: node.call("GET", "user:10"))
    assert node.call("GET", "user:7") == b"Ann"
    again = Source(port)
    again.values["/u/10"] = b"back"
    eventually(lambda: node.call("GET", "user:10") == b"back", "the source is asked again", timeout=5)
    again.close()

    # What is there is read without anybody's help.
    for away in cluster.nodes[1:]:
        away.kill()
    with node.connect() as client:
        assert client.call("READONLY") == "OK"
        # A leader reads linearizably until it has noticed that its quorum is gone.
        eventually(lambda: not node.status()["reads-first-shard"], "the node knows that it is alone")
        assert client.call("GET", "user:7") == b"Ann"


@pytest.mark.slow_elections
def test_sources_hear_of_writes(make_cluster, source):
    cluster = make_cluster([origin(source, "write=behind")]).start(3)
    node = cluster.others(cluster.leader())[0]
    source.values["/u/9"] = b"theirs"
    assert node.call("GET", "user:9") == b"theirs"
    node.call("SET", "user:1", "Ann")
    eventually(lambda: source.values.get("/u/1") == b"Ann", "the source hears of it")
    with node.connect() as client:
        for line in (["MULTI"], ["SET", "user:2", "a"], ["APPEND", "user:2", "b"], ["DEL", "user:1"], ["EXEC"]):
            client.call(*line)
    node.call("SET", "user:3", "short", "PX", 1)
    node.call("HSET", "user:4", "f", "v")
    eventually(lambda: source.values.get("/u/3") == b"short", "the source hears of it")
    eventually(lambda: (source.values["/u/1"], source.values.get("/u/2")) == (None, b"ab"), "the source hears of all")
    # Neither what it said itself, nor that time is over, nor what is no string.
    assert {path for path, _ in source.told} == {"/u/1", "/u/2", "/u/3"}

    # What it has not heard yet is true all the same.
    source.delay = 1
    assert node.call("DEL", "user:9") == 1
    assert node.call("GET", "user:9") is None
    node.call("SET", "user:5", "new", "PX", 1)
    eventually(lambda: node.call("GET", "user:5") == b"new", "it comes back", timeout=1)
    source.delay = 0

    # A refusal is for good.
    source.status = 422
    node.call("SET", "user:6", "wrong")
    dead = eventually(lambda: node.call("QINFO", "origin:user:", "LIST", "dead", 0)[1], "it is given up")
    assert b"the origin of user:* answers 422" in str(dead).encode()
    assert node.call("GET", "user:6") == b"wrong"

    # What fails otherwise is sent again.
    source.status = 500
    node.call("SET", "user:7", "late")
    eventually(lambda: ("/u/7", b"late") in source.told, "the source is told")
    source.status = None
    eventually(lambda: source.values.get("/u/7") == b"late", "it is told again")


def test_the_newest_value_arrives_whoever_dies(make_cluster, source, long, figures):
    cluster = make_cluster([origin(source, "write=behind")]).start(3)
    source.delay = 0.05
    written = {}
    for round in range(10 if long else 2):
        leader = cluster.leader()
        other = cluster.others(leader)[0]
        with other.connect() as client:
            for n in range(80):
                key, value = f"{n % 30}", f"{round}.{n}".encode()
                client.call("SET", f"user:{key}", value)
                written[f"/u/{key}"] = value
        leader.kill()
        cluster.leader(not_=leader)
        leader.restart()
    eventually(lambda: source.values == written, "the source has the newest value of each key", timeout=60)
    left = cluster.leader().call("QINFO", "origin:user:")
    figures(told=len(source.told), keys=len(written))
    eventually(lambda: cluster.leader().call("QINFO", "origin:user:")[1] == 0, f"nothing is left of {left}")


@pytest.mark.extended
@pytest.mark.parametrize("writes", ["", "write=behind"])
def test_nobody_reads_what_is_older_than_a_write(make_cluster, source, long, writes):
    """Writers tell the source and delete the key, or leave both to the node. Keys expire all the time, and the leader dies."""
    cluster = make_cluster([origin(source, writes).replace("ttl=60000", "ttl=300")]).start(3)
    keys, over = range(4), threading.Event()
    written = dict.fromkeys(keys, 0)
    source.values |= {f"/u/{key}": b"0" for key in keys}

    def attempt(call):
        try:
            return call()
        except (OSError, ErrorReply) as error:
            # Its node is dead, has just begun, or misses the others.
            assert isinstance(error, OSError) or str(error).startswith(("LOADING", "CLUSTERDOWN"))
            time.sleep(0.1)

    def write(key):
        for version in range(1, 1_000_000):
            node = cluster.nodes[version % 3]
            if writes:
                done = attempt(lambda: node.call("SET", f"user:{key}", version, "PX", [1, 20, 1000][version % 3]))
            else:
                source.values[f"/u/{key}"] = b"%d" % version
                done = attempt(lambda: node.call("DEL", f"user:{key}"))
            written[key] = version if done is not None else written[key]
            if over.wait(0.05):
                return

    def read(number):
        count = 0
        while not over.is_set():
            key, known = count % 4, written[count % 4]
            value = attempt(lambda: cluster.nodes[(count + number) % 3].call("GET", f"user:{key}"))
            assert value is None or int(value) >= known, f"user:{key} was {known} before, and is {value}"
            count += 1
        return count

    with ThreadPoolExecutor(12) as pool:
        running = [pool.submit(write, key) for key in keys]
        readers = [pool.submit(read, number) for number in range(8)]
        try:
            for _ in range(10 if long else 1):
                time.sleep(2)
                leader = cluster.leader()
                leader.kill()
                cluster.leader(not_=leader)
                leader.restart()
            time.sleep(2)
        finally:
            over.set()
        assert all(reader.result() > 0 for reader in readers)
        assert [writer.result() for writer in running] == [None] * 4


@pytest.mark.slow_elections
def test_a_write_waits_for_its_source(make_cluster, source):
    cluster = make_cluster([origin(source, "write=through")]).start(3)
    for node in cluster.nodes:
        source.delay = 0.2
        assert node.call("SET", "user:1", f"from {node.number}") == "OK"
        assert source.values["/u/1"] == f"from {node.number}".encode()
    source.delay = 0
    node = cluster.nodes[0]
    assert node.call("MSET", "user:2", "a", "user:3", "b") == "OK"
    assert (source.values["/u/2"], source.values["/u/3"]) == (b"a", b"b")
    assert node.call("DEL", "user:3") == 1 and source.values["/u/3"] is None
    assert errors(lambda: node.call("INCR", "user:2")).startswith("ERR value is not an integer")

    session = node.call("ONCE")
    assert node.call("ONCE", session, 1, "SET", "user:4", "once") == "OK" and source.values["/u/4"] == b"once"
    source.may_answer.clear()
    assert node.call("EVAL", "return redis.call('SET', KEYS[1], 'x')", 1, "user:4") == "OK"
    assert source.values["/u/4"] == b"once", "scripts do not wait"
    source.may_answer.set()

    source.status = 403
    refused = errors(lambda: node.call("SET", "user:2", "wrong"))
    assert refused.startswith("ORIGINREFUSED the origin of user:* answers 403")
    source.status = None
    # It is not here any more, and the source was not told to forget what it has.
    assert node.call("GET", "user:2") == b"a"
    assert dict(source.told)["/u/2"] == b"wrong"


def dead_jobs(node):
    return node.call("QINFO", "origin:user:", "LIST", "dead", 0)[1]


def test_jobs_that_are_not_writes_become_dead_letters(make_cluster, source):
    cluster = make_cluster([origin(source, "write=through")]).start(1)
    node = cluster.nodes[0]
    source.values["/u/7"] = b"Ann"
    node.call("SET", "other7", "x")
    # The queue is paused, so the node finds these jobs in its data directory when it starts again.
    node.call("QJOB", "PAUSE", "origin:user:", "*")
    jobs = [["x"], ["-", "ID", "u"], ["-", "ID", "user:"], ["+x", "ID", "other7"], ["junk", "ID", "user:7"], ["", "ID", "user:8"]]
    for job in jobs:
        node.call("QADD", "origin:user:", *job)
    node.kill()
    node.restart()
    assert node.call("GET", "user:7") == b"Ann"
    node.call("QJOB", "RESUME", "origin:user:", "*")
    eventually(lambda: len(dead_jobs(node)) == len(jobs), "every job is a dead letter")
    assert node.call("SET", "user:1", "Bob") == "OK"
    assert source.told == [("/u/1", b"Bob")]
    assert node.call("GET", "other7") == b"x"


def test_only_a_whole_value_under_its_own_url_is_exchanged(make_cluster, source):
    node = make_cluster([origin(source, "write=through")]).start(1).nodes[0]
    source.values |= {f"/u/{n}": b"Ann" for n in range(3)}
    source.headers = {"Content-Encoding": "gzip"}
    assert "its answer is encoded" in errors(lambda: node.call("GET", "user:0"))
    assert node.call("SET", "user:9", "x") == "OK", "the body of the reply to a write is not used"
    source.headers, source.status = {}, 206
    assert "only a part" in errors(lambda: node.call("GET", "user:1"))
    source.headers, source.status = {"Content-Encoding": "Identity"}, None
    assert node.call("GET", "user:2") == b"Ann"
    assert source.codings == {"identity"}
    assert node.call("EXISTS", "user:0", "user:1") == 0
    for name in ("..", "../admin", "x" * 70_000):
        assert errors(lambda: node.call("SET", f"user:{name}", "x")).startswith("ORIGINREFUSED")
    assert source.told == [("/u/9", b"x")]


def error_code(node, *line):
    try:
        node.call(*line)
    except ErrorReply as error:
        return str(error).split()[0]
    return None


def test_origins_and_captures_on_four_shards(make_cluster, source):
    node = make_cluster(["shards=4", origin(source, "write=through")]).start(1).nodes[0]
    keys = [f"user:{n}" for n in range(8)]
    for key in keys:
        node.call("RELEASE", key, node.call("LOCK", key, 30_000))
        node.call("SET", key, "v")
        node.call("RPUSH", "list", "x")
        node.call("RENAME", "list", key)
        node.call("DEL", key)
    assert source.told == [(f"/u/{n}", value) for n in range(8) for value in (b"v", None)]
    assert "SWAPDB cannot" in errors(lambda: node.call("SWAPDB", 0, 1))

    node.call("ACL", "SETUSER", "eve", "on", "nopass", "+@all", "~own*", "~origin:*")
    with node.connect() as eve:
        eve.call("AUTH", "eve", "any")
        for n in range(4):
            eve.call("QADD", f"own{n}", "+forged", "ID", "user:1")
            assert errors(lambda: eve.call("RENAME", f"own{n}", "origin:user:")).startswith("NOPERM")

    def lost():
        code = error_code(node, "XSUB", "log", "g")
        node.call("XGROUP", "SETID", "log", "g", "$")
        return code == "LOST"

    node.call("ACL", "SETUSER", "ann", "on", "nopass", "+@all", "~*")
    with node.connect() as ann:
        ann.call("AUTH", "ann", "any")
        # Captures that have ended in the shards of their streams do not count against the limit.
        for n in range(100):
            ann.call("XCFGSET", f"log{n}", "CAPTURE", "nothing")
            ann.call("DEL", f"log{n}")
        ann.call("XCFGSET", "log", "CAPTURE", "k*", "VALUES")
    node.call("XGROUP", "CREATE", "log", "g", "$")
    keys = [f"k{n}" for n in range(8)]
    for key in keys:
        with node.connect() as client:
            for line in (["SELECT", 1], ["SET", key, "v"], ["FLUSHDB"], ["SELECT", 0], ["SET", key, "v"]):
                client.call(*line)
    assert [fields[1] for _, fields in node.call("XRANGE", "log", "-", "+")] == [b"set", b"flushdb", b"set"] * len(keys)
    assert not lost()
    node.call("ACL", "SETUSER", "ann", "off")
    for key in keys:
        node.call("SET", key, "secret")
        assert lost(), key
    node.call("ACL", "SETUSER", "ann", "on")
    node.call("CONFIG", "SET", "maxmemory", 1)
    eventually(lambda: all(error_code(node, "SET", f"other{n}", "x") == "OOM" for n in range(16)), "memory is short")
    for key in keys:
        node.call("EXPIRE", key, 1000)
        assert lost(), key
        with node.connect() as client:
            client.pipeline([("MULTI",), ("EXPIRE", key, 2000), *[("DEL", f"other{n}") for n in range(16)], ("EXEC",)])
        assert lost(), key
    node.call("CONFIG", "SET", "maxmemory", 0)
    node.call("ACL", "DELUSER", "ann")
    assert lost()
    for key in keys:
        node.call("DEL", key)
    assert not lost() and node.call("XLEN", "log") == 3 * len(keys)


def test_a_mistake_is_named_at_the_start(tmp_path):
    for setting, why in {
        "user:": "the origin of user: has no URL",
        "user: http://h:x/": "the origin of user: has an invalid URL: http://h:x/",
    }.items():
        line = [binary(), "server", "--listen", f"127.0.0.1:{next(free_ports())}", "--data-dir", tmp_path / "node", "--origin", setting]
        ended = subprocess.run(line, capture_output=True, text=True, timeout=30)
        assert ended.returncode != 0 and why in ended.stdout + ended.stderr, ended


def test_origins_work_at_a_node_without_their_shards(make_cluster, source):
    cluster = make_cluster([origin(source, "write=through"), "shard-placement=spread", "shard-groups=1"]).start(4)

    def outsiders():
        shard = cluster.nodes[0].ask("QUORATE", "SHARDS")[0]
        hosts = shard[shard.index(b"nodes") + 1]
        return len(hosts) == 3 and [node for node in cluster.nodes if node.number not in hosts]

    (node,) = eventually(outsiders, "one node has no copy")
    source.values["/u/1"] = b"theirs"
    assert node.call("GET", "user:1") == b"theirs"
    source.delay = 0.2
    assert (node.call("SET", "user:2", "ours"), source.values.get("/u/2")) == ("OK", b"ours")
    source.status = 422
    with pytest.raises(ErrorReply, match="ORIGINREFUSED"):
        node.call("SET", "user:2", "wrong")


def test_a_large_reply_is_charged_once_and_precedes_its_invalidation(make_cluster, source):
    node = make_cluster([origin(source), "shards=1", "queue-memory-limit=128mb"]).start(1).nodes[0]
    node.call("MSET", "user:n", 0, "user:big", bytes(5 << 20))
    assert len(node.call("MGET", *["user:big"] * 4, "user:none")) == 5
    stop = threading.Event()

    def write():
        with node.connect() as writer:
            while not stop.wait(0.001):
                writer.call("INCR", "user:n")

    with ThreadPoolExecutor(8) as pool:
        writers = [pool.submit(write) for _ in range(8)]
        try:
            for _ in range(100):
                with node.connect() as reader, reader.sock.makefile("rb") as lines:
                    reader.send("HELLO", 3)
                    reader.send("CLIENT", "TRACKING", "ON")
                    assert b"+OK\r\n" in lines
                    reader.send("MGET", "user:n", "user:big")
                    assert next(lines) == b"*2\r\n"
        finally:
            stop.set()
    assert not any(writer.exception() for writer in writers)
