"""Queues, locks and streams with settings under MIGRATE, key restore, export and compare: carried whole, or refused with the reason."""

import pytest
from support.cluster import eventually
from support.resp_client import ErrorReply
from support.transfer import Beside, addr, quorate, send

pytestmark = pytest.mark.slow_elections

APP = "ACL SETUSER app on >secret +@all -@admin ~jobs ~app:*"
STATES = ("waiting", "delayed", "taken", "dead")
KEYS = ("jobs", "orders", "feed", "fields")


@pytest.fixture
def beside(tmp_path):
    processes = Beside(tmp_path)
    yield processes
    processes.close()


@pytest.fixture
def node(make_cluster):
    return make_cluster(["shards=4"]).start(1).nodes[0]


def refusal(server, *words):
    with pytest.raises(ErrorReply) as error:
        server.call(*words)
    return str(error.value)


def migrate(target, *keys):
    return ("MIGRATE", *target.address, "", 0, 30_000, "KEYS", *keys)


def fill(node):
    """Creates KEYS and a lock. Returns the token of the taken job."""
    send(node, [APP, "QSET jobs TRIES 3", "QADD jobs broken ID dead"])
    node.call("RELEASE", "jobs", node.call("QPOP", "jobs", 600_000)[0][0], "FATAL", "REASON", "no rice")
    node.call("QADD", "jobs", "running")
    token = node.call("QPOP", "jobs", 600_000)[0][0]
    send(node, ["QJOB PAUSE jobs *", "QADD jobs report ID daily EVERY 31622400000", "QSAGA jobs order STEP cook UNDO bin"])
    with node.connect() as app:
        app.call("AUTH", "app", "secret")
        app.call("QADD", "jobs", "SET secret 1", "CALL", "ID", "denied")
        app.call("QADD", "jobs", "SET app:1 1", "CALL")
    send(node, ["XADD orders 1 n 0", "XCFGSET orders IDMP-DURATION 3600", "XADD orders IDMP shop 17 * n 1"])
    send(node, ["XADD feed 1 n 1", "XCFGSET feed MAXLEN 500", "HSETEX fields EX 3600 FIELDS 1 a 1", "LOCK lock 600000"])
    return token


def contents(node):
    jobs = [node.call("QINFO", "jobs", "LIST", state, 0) for state in STATES]
    streams = [node.call("XINFO", "STREAM", key) for key in ("orders", "feed")]
    return jobs, streams, node.call("HPEXPIRETIME", "fields", "FIELDS", 1, "a")


def assert_jobs_run_as_their_user(node):
    node.call("QJOB", "RESUME", "jobs", "*")
    eventually(lambda: node.call("EXISTS", "app:1") and b"paused" in node.call("QINFO", "jobs", "ID", "denied"), "both CALL jobs were tried")
    assert node.call("EXISTS", "secret") == 0


def test_keys_move_between_shards_databases_and_clusters(node, make_cluster):
    other = make_cluster().start(1).nodes[0]
    token = fill(node)
    before = contents(node)
    with node.connect() as connection:
        for key in (*KEYS, "lock"):
            names = [key, *(f"{key}{n}" for n in range(4)), key]
            connection.pipeline([("RENAME", old, new) for old, new in zip(names, names[1:], strict=False)])
            assert connection.call("MOVE", key, 1) == 1
        connection.call("SWAPDB", 0, 1)
    assert contents(node) == before and node.call("EXTEND", "jobs", token, 0) == 1

    assert "CALL jobs of the user 'app', which does not exist" in refusal(node, *migrate(other, "jobs"))
    send(other, ["ACL SETUSER root on +@all ~*", APP])
    assert node.call("MIGRATE", *other.address, "", 0, 30_000, "COPY", "KEYS", *KEYS) == "OK"
    send(other, ["QSET jobs TRIES 4", "XCFGSET feed MAXLEN 7"])
    said = quorate("compare", addr(node), addr(other), ends_with=1).splitlines()
    assert {line for line in said if line.startswith("db ")} == {
        'db 0 "jobs": the values differ',
        'db 0 "feed": MAXLEN or MAXAGE of the stream differs',
        'db 0 "lock": only in A',
    }
    send(other, ["QSET jobs TRIES 3", "XCFGSET feed MAXLEN 500", "LOCK lock 600000"])
    assert "compared 5 keys: 1 differences" in quorate("compare", addr(node), addr(other), ends_with=1)

    other.call("FLUSHALL")
    assert "'lock' holds a lock, which cannot be migrated" in refusal(node, *migrate(other, "lock", *KEYS))
    assert node.call("KEYS", "*") == [b"lock"] and other.call("EXISTS", "lock") == 0
    assert contents(other) == before
    assert refusal(other, "QACK", "jobs", token).startswith("NOCLAIM")
    assert_jobs_run_as_their_user(other)


def test_key_restore_brings_back_one_queue(node, tmp_path):
    token = fill(node)
    before = contents(node)
    node.call("XCFGSET", "changes", "CAPTURE", "user:*")
    quorate("backup", "--addr", addr(node), "--to", tmp_path / "backups")
    node.call("FLUSHALL")
    restore = ("restore", tmp_path / "backups", "--into", addr(node), "--match")
    assert quorate(*restore, "jobs") == "1 keys match: 1 restored, 0 exist and were left, 0 have expired, 0 failed\n"
    said = quorate(*restore, "*")
    assert "6 keys match: 4 restored, 1 exist and were left, 0 have expired, 0 failed, 1 are locks and cannot be restored" in said
    assert '"changes": CAPTURE is not restored' in said
    assert contents(node) == before
    assert refusal(node, "QACK", "jobs", token).startswith("NOCLAIM")
    assert_jobs_run_as_their_user(node)


def test_redis_gets_what_it_can_hold(node, beside, tmp_path):
    new, old, valkey = (beside.redis(kind, "sanitize-dump-payload yes") for kind in ("redis", "redis72", "valkey"))
    fill(node)
    before = contents(node)
    for server, key, requires in [
        (new, "jobs", "a queue requires Quorate"),
        (new, "feed", "MAXLEN or MAXAGE requires Quorate"),
        (old, "orders", "requires Redis 8.8"),
        (valkey, "orders", "requires Redis 8.8"),
        (old, "fields", "requires Redis 7.4"),
    ]:
        assert requires in refusal(node, *migrate(server, key))
        assert server.call("DBSIZE") == 0
    assert contents(node) == before

    # A group with a released entry, and a subscriber that has missed a trimmed one.
    send(node, [*(f"XADD work {n} n {n}" for n in (1, 2, 3)), "XGROUP CREATE work late 1", "XTRIM work MAXLEN 1", "XGROUP CREATE work all 0"])
    send(node, ["XREADGROUP GROUP all me STREAMS work >", "XNACK work all FAIL IDS 1 3-0"])
    for server in (old, valkey):
        assert node.call("MIGRATE", *server.address, "work", 0, 30_000, "COPY") == "OK"
        assert server.call("XPENDING", "work", "all")[0] == 1

    retry = ("XADD", "orders", "IDMP", "shop", 17, "*", "n", 1)
    claim = ("XREADGROUP", "GROUP", "all", "you", "CLAIM", 600_000, "STREAMS", "work", ">")
    entry = node.call(*retry)
    for source, target in ((node, new), (new, node)):
        assert source.call(*migrate(target, "orders", "work")) == "OK"
        info = target.call("XINFO", "STREAM", "orders")
        assert target.call(*retry) == entry and info[info.index(b"idmp-duration") + 1] == 3600
        assert len(target.call("XINFO", "CONSUMERS", "work", "all")) == 1
    assert node.call(*claim)[0][1][0][0] == b"3-0"

    file = tmp_path / "out.rdb"
    assert "XCFGSET settings and IDMP producers of 2 streams" in quorate("export", file, "--addr", addr(node), ends_with=1)
    assert "left out: 2 locks and work queues" in quorate("export", file, "--addr", addr(node), "--skip-unsupported")
    assert beside.redis("redis72", f"dir {tmp_path}", "dbfilename out.rdb").call("XLEN", "orders") == 2

    new.follow(node)
    assert "a Redis replica does not get locks, work queues" in node.log()
    eventually(lambda: new.call("HTTL", "fields", "FIELDS", 1, "a")[0] > 0, "the replica has the TTLs of fields")
    assert "3 differences" in quorate("compare", addr(node), addr(new), ends_with=1)
    quorate("compare", addr(node), addr(new), "--skip-unsupported")
