"""No document, definition or query ends a node, and a node runs without its indexes."""

import contextlib
from pathlib import Path

import pytest

from support.cluster import eventually
from support.resp_client import ErrorReply
from searching import CREATE, counter, found, key, refused, reset


def info(node, index="i"):
    reply = node.call("FT.INFO", index)
    entries = dict(zip(reply[::2], reply[1::2], strict=True))
    errors = entries[b"Index Errors"]
    return entries | dict(zip(errors[::2], errors[1::2], strict=True))


def used(node):
    return int(node.info("memory")["used_memory"])


def peak_bytes(node):
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) << 10


def outcome(node, index):
    """The number of documents, or the code of the error."""
    with node.connect(120) as connection:
        [reply] = connection.pipeline([("FT.SEARCH", index, "*", "LIMIT", 0, 0)])
    return str(reply).split()[0] if isinstance(reply, ErrorReply) else reply[0]


def start_with_bug(make_cluster, bug):
    cluster = make_cluster(["shards=1", "search-timeout=0", "write-timeout=120000"])
    cluster.environment = {"QUORATE_INJECT_BUG": bug} if bug else {}
    node = cluster.start(1).nodes[0]
    if bug and "BREAKS ITS PROMISES" not in node.log():
        pytest.skip("this build has no injected bugs")
    return node


def test_all_nodes_leave_out_and_name_a_document_that_is_too_large(make_cluster):
    nodes = make_cluster(["shards=1", "search-timeout=0"]).start(2).nodes
    reset(nodes[0], [1, 2])
    nodes[0].call("HSET", key(2), "text", " ".join(map(str, range(2000))))
    assert found(nodes[1]) == [key(1), key(2)]

    nodes[0].call("CONFIG", "SET", "search-document-max", "100kb")
    for node in nodes:
        eventually(lambda node=node: "key=d:00002" in node.log(), "the log names the document")
        assert found(node) == [key(1)]
        assert info(node)[b"last indexing error key"] == key(2)
        assert b"search-document-max" in info(node)[b"last indexing error"]

    nodes[1].call("CONFIG", "SET", "search-document-max", "1mb")
    assert found(nodes[1]) == [key(1), key(2)]


@pytest.mark.parametrize("bug", ["", "IndexOutgrowsMemory"])
@pytest.mark.parametrize("limit", ["search-memory-limit", pytest.param("maxmemory", marks=pytest.mark.extended)])
def test_many_indexes_over_one_document_stop_at_the_limit(make_cluster, limit, bug):
    node = start_with_bug(make_cluster, bug)
    reset(node, [1])
    names = [f"large{n}" for n in range(60 if limit == "search-memory-limit" else 200)]
    for name in names:
        node.call("FT.CREATE", name, "PREFIX", 1, "large", "SCHEMA", "tag", "TAG")
    assert {outcome(node, name) for name in names} == {0}

    # Each index needs 1 MB.
    before = used(node)
    node.call("CONFIG", "SET", limit, before + (8 << 20))
    node.call("HSET", "large", "tag", ",".join(str(n).ljust(1000, "x") for n in range(1000)))
    if bug:
        assert {outcome(node, name) for name in names} == {1}
        assert used(node) > before + len(names) * 900_000
        return

    eventually(lambda: "does not fit" in node.log(), "an index is freed")
    eventually(lambda: any(outcome(node, name) == "OOM" for name in names), "its searches fail")
    eventually(lambda: any(info(node, name).get(b"background indexing status") == b"OOM failure" for name in names), "FT.INFO says so")
    assert {outcome(node, name) for name in names} <= {1, "OOM"}
    assert found(node) == [key(1)]

    node.call("DEL", "large")
    eventually(lambda: {outcome(node, name) for name in names} == {0}, "all indexes are rebuilt")
    eventually(lambda: "search index" not in str(node.status()["warnings"]), "the warning ends")


def test_a_full_node_keeps_an_index_that_does_not_grow(make_cluster):
    node = start_with_bug(make_cluster, "")
    reset(node, range(1000))
    assert len(found(node)) == 1000

    node.call("CONFIG", "SET", "search-memory-limit", 1)
    node.call("DEL", *map(key, range(500)))
    node.call("HSET", key(1), "n", 1)
    assert (len(found(node)), counter(node, "rebuilds")) == (501, 0)


@pytest.mark.parametrize(("queue_limit", "search_limit"), [("16mb", 0), ("1gb", 1)])
def test_many_quick_queries_stay_near_the_memory_limit(make_cluster, queue_limit, search_limit):
    node = make_cluster(["shards=1", f"queue-memory-limit={queue_limit}", "search-timeout=0", "write-timeout=120000"]).start(1).nodes[0]
    reset(node, range(12), "padding", "x" * 300_000)
    assert len(found(node)) == 12
    node.call("CONFIG", "SET", "search-memory-limit", search_limit)
    before = peak_bytes(node)

    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(node.connect(120)) for _ in range(100)]
        for connection in connections:
            connection.send("FT.SEARCH", "i", "*", "LIMIT", 0, 12)
        for connection in connections:
            with contextlib.suppress(ErrorReply):
                connection.receive()
    assert peak_bytes(node) - before < 100 << 20


def test_a_node_starts_without_its_indexes(make_cluster):
    node = make_cluster(["shards=1", "search-timeout=0"]).start(1).nodes[0]
    reset(node, [1, 2])
    node.call("FT.CREATE", "other", *CREATE[2:])
    node.kill()
    node.args.append("--set=search-indexing=no")
    node.restart()

    eventually(lambda: node.call("HSET", key(3), "n", 3) is not None, "the node serves keys")
    for command in [("FT.SEARCH", "i", "*"), ("FT.DROPINDEX", "i", "DD"), ("EVAL_RO", "return redis.call('FT.SEARCH', 'i', '*')", 0)]:
        refused(node, "search-indexing is no", *command)
    state = info(node)
    assert [state[name] for name in (b"indexing", b"percent_indexed", b"background indexing status")] == [0, b"0", b"disabled"]
    assert "search-indexing is no" in str(node.status()["warnings"])
    assert (node.call("FT.DROPINDEX", "other"), counter(node, "documents")) == ("OK", 0)

    node.call("CONFIG", "SET", "search-indexing", "yes")
    assert found(node) == [key(1), key(2), key(3)]
    assert "search-indexing" not in str(node.status()["warnings"])

    node.call("CONFIG", "SET", "search-indexing", "no")
    refused(node, "search-indexing is no", "FT.SEARCH", "i", "*")


def test_a_panic_at_a_document_or_in_a_query_keeps_the_index(make_cluster):
    node = start_with_bug(make_cluster, "IndexPanics")
    reset(node, [1, 2])
    node.call("HSET", key(2), "panic", 1)
    refused(node, "internal error", "FT.SEARCH", "i", "*", "INKEYS", 1, "panic")

    assert found(node) == [key(1)]
    assert info(node)[b"last indexing error key"] == key(2)
    eventually(lambda: "key=d:00002" in node.log(), "the log names the document")
    assert (counter(node, "faults"), counter(node, "rebuilds")) == (0, 0)

    # The fixture would report the panics.
    node.log_path.write_text("")


def test_a_defect_of_the_stemmer_has_no_effect(make_cluster):
    node = start_with_bug(make_cluster, "")
    node.call("FT.CREATE", "i", "LANGUAGE", "greek", "SCHEMA", "text", "TEXT")
    node.call("HSET", key(1), "text", "αντίθετε")
    assert found(node, "αντίθετε") == [key(1)]
