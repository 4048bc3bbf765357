"""A cluster from `quorate restore --keys-to` serves no keys until it has loaded them all."""

import re

import pytest
from backups import run, warnings
from cluster import eventually
from test_health import http

REFUSED = [
    "GET balance", "INCRBY balance 5", "SET name second NX", "DBSIZE", "SCAN 0", "FLUSHALL", "WATCH name", "BLPOP list 0", "EVAL return 0",
    "ONCE 1 1 INCR balance", "FT.SEARCH index *", "PSYNC ? -1", "QUORATE SNAPSHOT", "CLUSTER COUNTKEYSINSLOT 0",
]  # fmt: skip


def wait_started(node):
    eventually(lambda: node.call("PING"), "the node has started")


@pytest.fixture
def waiting(make_cluster, tmp_path):
    """A restored node whose keys are in the file `keys`."""
    old, new = make_cluster().start(1).nodes[0], make_cluster()
    old.call("MSET", "balance", 100, "name", "first")
    assert run("backup", "--addr", f"{old.host}:{old.port}", "--to", tmp_path / "backups")[0] == 0
    assert run("restore", tmp_path / "backups", "--data-dir", new.folder / "node1", "--keys-to", tmp_path / "keys")[0] == 0
    node = new.add(join=False)
    wait_started(node)
    return node


def test_keys_are_refused_until_the_load_is_complete(waiting, tmp_path):
    waiting.kill()
    wait_started(waiting.launch())
    with waiting.connect() as client:
        for line, reply in zip(REFUSED, client.pipeline([line.split() for line in REFUSED])):
            assert str(reply).startswith("LOADING"), line
        assert str(client.pipeline([["MULTI"], ["INCR", "balance"], ["EXEC"]])[-1]).startswith("EXECABORT")
    with waiting.connect() as client:
        assert all(str(reply).startswith("LOADING") for reply in client.pipeline([["SET", "other", 1]] * 100)), "the fast path"
    assert [http(waiting, f"/health/{check}")[0] for check in ("live", "ready", "serving", "leader")] == [200, 503, 503, 503]
    code, output = run("backup", "--addr", f"{waiting.host}:{waiting.port}", "--to", tmp_path / "early")
    assert code == 1 and "waits for the keys" in output

    eventually(lambda: not waiting.status().get("slots-to-move"), "the shards are back")
    chunks = (tmp_path / "keys").read_bytes()
    with waiting.open_socket(60) as loader, loader.makefile("rb") as replies:
        loader.sendall(chunks)
        assert {replies.readline() for _ in range(chunks.count(b"\r\nLOAD\r\n"))} == {b"+OK\r\n"}
    assert waiting.call("MGET", "balance", "name", "other") == [b"100", b"first", None]
    eventually(lambda: http(waiting, "/health/ready")[0] == 200, "the node is ready")


def test_status_names_the_command_that_abandons_the_load(waiting):
    command = eventually(lambda: re.search(r"QUORATE LOAD \w+ 0 ABANDON", warnings(waiting)), "status warns")[0]
    assert waiting.call(*command.split()) == "OK"
    assert waiting.call("INCR", "balance") == 1
