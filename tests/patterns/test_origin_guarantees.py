"""What an origin gets, and what a write-through reply says, when writes fail, are discarded or are copied by a tool."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from support.cluster import eventually
from support.origin import Source
from support.resp_client import ErrorReply
from support.transfer import addr, quorate

pytestmark = pytest.mark.extended

QUEUE = "origin:user:"
UNKNOWN = "ORIGINDOWN the write was applied, but whether its origin has accepted it is unknown"


@pytest.fixture
def source():
    source = Source()
    yield source
    source.close()


def origin(source, options=""):
    return f"origin=user: http://127.0.0.1:{source.server_port}/u/ {options}"


def drain(node, source):
    """Waits until the origin has all earlier writes, and returns the paths that it has got."""
    node.call("SET", "user:last", "x")
    eventually(lambda: node.call("QINFO", QUEUE)[1:6:2] == [0, 0, 0], "the queue is empty")
    return {path for path, _ in source.told} - {"/u/last"}


@pytest.mark.parametrize("layout", [[], ["shards=4", "shard-logs=separate"]], ids=["one log", "separate logs"])
def test_write_through_replies_ok_only_if_it_knows(make_cluster, source, layout):
    node = make_cluster([origin(source, "write=through"), *layout]).start(1).nodes[0]
    session = node.call("ONCE")
    assert node.call("ONCE", session, 1, "SET", "user:1", "a") == "OK"
    assert node.call("ONCE", session, 2, "SETNX", "user:1", "b") == 0

    source.status, source.delay = 422, 0.3
    node.call("QSET", QUEUE, "KEEP", 0)
    with pytest.raises(ErrorReply, match="ORIGINREFUSED"):
        node.call("ONCE", session, 3, "SET", "user:2", "wrong")
    with pytest.raises(ErrorReply, match=UNKNOWN):
        node.call("ONCE", session, 3, "SET", "user:2", "wrong")

    source.status = 503
    for number, discard in enumerate([("FLUSHALL",), ("DEL", QUEUE)], 1):
        source.told.clear()
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(node.call, "SET", f"user:lost{number}", "x", timeout=30)
            eventually(lambda: source.told, "the write is sent")
            node.call(*discard)
            with pytest.raises(ErrorReply, match=UNKNOWN):
                waiting.result()
        eventually(lambda n=number: node.log().count("has discarded 1 unsent writes") == n, "the loss is logged")

    source.status = None
    assert node.call("SET", "user:3", "c") == "OK" and source.values["/u/3"] == b"c"


def test_no_limit_on_attempts_gives_a_write_up(make_cluster, source):
    node = make_cluster([origin(source, "write=behind")]).start(1).nodes[0]
    source.status = 503
    node.call("QSET", QUEUE, "TRIES", 1)
    node.call("SET", "user:1", "a")
    eventually(lambda: len(source.told) >= 2, "the write is retried")
    source.status = None
    eventually(lambda: source.values.get("/u/1") == b"a", "the write arrives")


def test_failing_keys_do_not_stop_the_others(make_cluster, source):
    node = make_cluster([origin(source, "write=behind")]).start(1).nodes[0]
    source.failing = {f"/u/bad{number}" for number in range(200)}
    node.call("MSET", *[word for number in range(200) for word in (f"user:bad{number}", "x")])
    node.call("SET", "user:good", "a")
    eventually(lambda: source.values.get("/u/good") == b"a", "the other write arrives")


def test_a_miss_is_served_while_memory_is_short(make_cluster, source):
    node = make_cluster([origin(source)]).start(1).nodes[0]
    source.values["/u/1"] = b"a"
    node.call("CONFIG", "SET", "maxmemory", 1)

    def is_refused():
        try:
            return not node.call("SET", "other", "x")
        except ErrorReply as error:
            return str(error).startswith("OOM")

    eventually(is_refused, "memory is short")
    assert node.call("MGET", "user:1", "user:2") == [b"a", None]


def test_a_node_without_write_does_not_stop_the_writes_of_others(make_cluster, source):
    cluster = make_cluster()
    node = cluster.add(settings=[origin(source, "write=through")])
    node.wait_answers()
    cluster.add("--role", "reader", settings=[origin(source)]).wait_answers()
    assert node.call("SET", "user:1", "a") == "OK" and source.values["/u/1"] == b"a"


def restart_with(node, setting):
    """Restarts a node with another origin, or with none."""
    node.terminate()
    at = next(at for at, word in enumerate(node.args) if word.startswith("origin="))
    node.args[at - 1 : at + 1] = ["--set", setting] if setting else []
    node.restart()


@pytest.mark.parametrize("layout", [[], ["shards=4", "shard-logs=separate"]], ids=["one log", "separate logs"])
def test_writes_are_queued_until_no_member_has_write(make_cluster, source, layout):
    cluster = make_cluster([origin(source, "write=behind"), *layout]).start(3)
    *others, last = cluster.nodes
    last.terminate()
    for node in others:
        restart_with(node, origin(source))

    # The only member with write= is down, so it cannot enable anything again.
    assert others[0].ask("SET", "user:1", "a") == "OK"
    assert others[0].ask("EXISTS", QUEUE) == 1 and others[0].status()["written-origins"]

    last.restart()
    restart_with(last, origin(source))
    eventually(lambda: not any(node.status()["written-origins"] for node in cluster.nodes), "the capture ends")
    last.ask("DEL", QUEUE)
    last.ask("SET", "user:2", "b")
    assert last.ask("EXISTS", QUEUE) == 0


def test_the_tools_find_an_origin_that_their_node_lacks(make_cluster, source, tmp_path):
    node = make_cluster([origin(source, "write=behind")]).start(1).nodes[0]
    node.call("SET", "user:1", "old")
    node.call("HSET", "user:hash", "field", "x")
    quorate("backup", "--addr", addr(node), "--to", tmp_path / "backup")
    quorate("export", tmp_path / "dump.rdb", "--addr", addr(node), "--skip-unsupported")
    restart_with(node, None)

    for tool in (["restore", tmp_path / "backup", "--match", "*"], ["import", tmp_path / "dump.rdb"]):
        node.ask("FLUSHALL")
        assert "left out" in quorate(*tool, "--into", addr(node))
        assert node.call("KEYS", "*") == [b"user:hash"]


def test_restore_and_import_leave_out_the_keys_of_an_origin(make_cluster, source, tmp_path):
    node = make_cluster([origin(source, "write=behind")]).start(1).nodes[0]
    source.values["/u/1"] = b"old"
    assert node.call("GET", "user:1") == b"old"
    node.call("SET", "plain", "x")
    quorate("backup", "--addr", addr(node), "--to", tmp_path / "backup")
    quorate("export", tmp_path / "dump.rdb", "--addr", addr(node))
    source.values["/u/1"] = b"new"

    for tool in (["restore", tmp_path / "backup", "--match", "*"], ["import", tmp_path / "dump.rdb"]):
        node.call("FLUSHALL")
        assert "left out" in quorate(*tool, "--into", addr(node))
        assert node.call("GET", "plain") == b"x"
        assert drain(node, source) == set()

    quorate("restore", tmp_path / "backup", "--match", "user:1", "--into", addr(node))
    assert drain(node, source) == {"/u/1"}


def test_a_merging_import_deletes_no_cached_row(make_cluster, source, tmp_path):
    node = make_cluster([origin(source, "write=behind")]).start(1).nodes[0]
    node.call("HSET", "user:1", "field", "value")
    quorate("export", tmp_path / "dump.rdb", "--addr", addr(node))
    node.call("FLUSHALL")
    source.values["/u/1"] = b"row"
    assert node.call("GET", "user:1") == b"row"

    assert "left out" in quorate("import", tmp_path / "dump.rdb", "--merge", "--into", addr(node))
    assert drain(node, source) == set()
    assert source.values["/u/1"] == b"row"


def test_client_side_caching_follows_the_keys_of_an_origin(make_cluster, source):
    node = make_cluster([origin(source)]).start(1).nodes[0]
    source.values |= {"/u/1": b"old", "/u/2": b"old"}
    with node.connect() as reader, reader.sock.makefile("rb") as lines:
        reader.send("HELLO", 3)
        reader.send("CLIENT", "TRACKING", "ON", "OPTIN")
        reader.send("CLIENT", "CACHING", "YES")
        reader.send("GET", "user:1")
        assert b"old\r\n" in lines
        node.call("SET", "user:1", "new")
        assert b"user:1\r\n" in lines

        source.may_answer.clear()
        reader.send("CLIENT", "CACHING", "YES")
        reader.send("GET", "user:2")
        eventually(lambda: "/u/2" in source.asked, "the origin is asked")
        node.call("DEL", "user:2")
        source.may_answer.set()
        assert b"old\r\n" in lines and b"user:2\r\n" in lines
