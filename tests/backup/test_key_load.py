"""A cluster from `quorate restore --keys-to` serves no keys until it has loaded them all."""

import re
import shutil
import time

import pytest
from support.backups import run, warnings
from support.cluster import eventually
from support.endpoints import http
from support.injection import require_bug
from support.shards import groups, wait_groups

# The seconds for which a node runs alone. On a slow machine, a load merely stalls at an earlier step.
TURN = 0.08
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
    node.cluster = new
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


@pytest.mark.extended
def test_without_the_refusal_a_client_would_miss_its_keys(waiting):
    waiting.kill()
    waiting.environment["QUORATE_INJECT_BUG"] = "ServesBeforeKeyLoad"
    wait_started(waiting.launch())
    require_bug(waiting)
    assert eventually(lambda: waiting.call("MGET", "balance"), "the node serves") == [None]


def test_status_names_the_command_that_abandons_the_load(waiting):
    command = eventually(lambda: re.search(r"QUORATE LOAD \w+ 0 ABANDON", warnings(waiting)), "status warns")[0]
    assert waiting.call(*command.split()) == "OK"
    assert waiting.call("INCR", "balance") == 1


def read_replies(loader, chunks):
    with loader.makefile("rb") as replies:
        return {replies.readline() for _ in range(chunks.count(b"\r\nLOAD\r\n"))}


def load(node, chunks):
    """Returns whether the load has ended."""
    with node.open_socket(60) as loader:
        loader.sendall(chunks)
        read_replies(loader, chunks)
    return node.call("EXISTS", "name")


def run_in_turns(follower, leader, round_trips):
    """Expects a stopped leader. Leaves both nodes stopped, with the follower's next request unread."""
    for running, stopped in [(follower, leader), (leader, follower)] * round_trips:
        time.sleep(TURN)
        running.stop()
        stopped.cont()
    time.sleep(TURN)
    follower.stop()


@pytest.mark.slow_elections
@pytest.mark.parametrize("round_trips", [1, 3, 4])
def test_a_stalled_load_changes_nothing_after_another_has_ended(waiting, tmp_path, round_trips):
    cluster, chunks = waiting.cluster, (tmp_path / "keys").read_bytes()
    first_chunk = chunks[: chunks.index(b"*5\r\n$7\r\nQUORATE", 1)]
    shutil.copy(waiting.folder / "cluster-secret", cluster.folder / "cluster-secret")
    for _ in range(2):
        wait_started(cluster.add(settings=["write-timeout=120000"]))
    cluster.wait_voters(3)
    # The node IDs of a restored cluster continue after that of the old node.
    leader = cluster.node(eventually(lambda: waiting.status()["leader"], "a node leads") - 1)
    other, stalled = cluster.others(leader)

    with stalled.open_socket(120) as loader:
        leader.stop()
        loader.sendall(first_chunk)
        run_in_turns(stalled, leader, round_trips)
        # The unread request is lost, so the stalled node will send it again.
        leader.kill()
        leader.launch()

        eventually(lambda: load(other, chunks), "the second load ends", timeout=120)
        eventually(lambda: other.call("SET", "name", "second"), "a client writes")
        stalled.cont()
        read_replies(loader, first_chunk)
    assert eventually(lambda: other.call("MGET", "balance", "name"), "the cluster serves") == [b"100", b"second"]


@pytest.mark.extended
@pytest.mark.shared_log
def test_a_capture_records_the_keys_that_expire_during_the_load(make_cluster, tmp_path):
    """With separate logs, a capture records no expiry outside the log of its stream."""
    old, new = make_cluster().start(1).nodes[0], make_cluster()
    streams = [f"changes{n}" for n in range(8)]
    for stream in streams:
        old.call("XCFGSET", stream, "CAPTURE", "user:*")
    for n in range(40):
        old.call("SET", f"page:{n}", "x" * 500_000)
        old.call("SET", f"user:{n}", 1)
    old.call("EVAL", "for n = 0, 39 do redis.call('PEXPIRE', 'user:' .. n, 3000) end", 0)
    assert run("backup", "--addr", f"{old.host}:{old.port}", "--to", tmp_path / "backups")[0] == 0
    assert run("restore", tmp_path / "backups", "--data-dir", new.folder / "node1", "--keys-to", tmp_path / "keys")[0] == 0
    eventually(lambda: old.call("DBSIZE") == 48, "the TTLs have passed")

    node = new.add(join=False)
    wait_started(node)
    load(node, (tmp_path / "keys").read_bytes())
    eventually(lambda: node.call("DBSIZE") == 48, "the restored keys have expired")
    node.call("SET", "user:new", 1)
    # Each old key has three entries: set, expire and expired.
    assert [node.call("XLEN", stream) for stream in streams] == [3 * 40 + 1] * len(streams)


def test_a_load_above_maxmemory_stops_and_evicts_nothing(waiting, tmp_path):
    eventually(lambda: not waiting.status().get("slots-to-move"), "the shards are back")
    chunks = (tmp_path / "keys").read_bytes()
    waiting.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", 1)
    with waiting.open_socket(60) as loader:
        loader.sendall(chunks)
        assert any(reply.startswith(b"-OOM") for reply in read_replies(loader, chunks))

    waiting.call("CONFIG", "SET", "maxmemory", 0)
    assert load(waiting, chunks) == 1
    assert waiting.call("MGET", "balance", "name") == [b"100", b"first"]


@pytest.mark.extended
def test_a_load_does_not_continue_after_a_group_was_given_up(make_cluster, tmp_path):
    old = make_cluster(["shards=6", "shard-placement=spread", "shard-groups=2"]).start(1).nodes[0]
    old.call("MSET", *(word for n in range(100) for word in (n, n)))
    eventually(lambda: len(groups(old)) == 2 and not old.status()["slots-to-move"], "there are two groups")
    new, file = make_cluster(), tmp_path / "keys"
    assert run("backup", "--addr", f"{old.host}:{old.port}", "--to", tmp_path / "backups")[0] == 0
    assert run("restore", tmp_path / "backups", "--data-dir", new.folder / "node1", "--keys-to", file)[0] == 0
    old.kill()
    first = new.add(join=False)
    wait_started(first)
    shutil.copy(first.folder / "cluster-secret", new.folder / "cluster-secret")
    for _ in range(5):
        wait_started(new.add())
    new.wait_voters(3)
    wait_groups(first, 2)

    def send(node, chunks):
        with node.open_socket(60) as loader:
            loader.sendall(chunks)
            return read_replies(loader, chunks)

    chunks = file.read_bytes()
    all_but_last = chunks[: chunks.rindex(b"*5\r\n$7\r\nQUORATE")]
    eventually(lambda: send(first, all_but_last) == {b"+OK\r\n"}, "the keys are stored")

    # The node IDs of a restored cluster continue after that of the old node.
    roles = first.roles()
    lost = max(groups(first).values(), key=lambda ids: sum(roles[n] == "learner" for n in ids))
    for n in lost:
        new.node(n - 1).kill()
    node = new.running[0]
    eventually(lambda: node.call("QUORATE", "RECOVER", "ACCEPT-LOSS", *lost, timeout=90) is not None, "it recovers", timeout=180)

    assert all(b"restore again" in reply for reply in send(node, chunks))
    command = eventually(lambda: re.search(r"QUORATE LOAD \w+ \d+ ABANDON", warnings(node)), "status warns")[0]
    assert node.call(*command.split()) == "OK"
    assert 0 < eventually(lambda: node.call("DBSIZE"), "the cluster serves") < 100
