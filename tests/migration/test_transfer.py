"""`quorate import`, `export` and `compare`, and replicas of Redis that follow a node: with real servers.

QUORATE_LONG=1 makes the live move one of 5,000 writes a second.
"""

import shutil
import contextlib
import random
import signal
import socket
import subprocess
import threading
import time

import pytest
from support import variety
from support.cluster import eventually
from support.resp_client import Connection, ErrorReply
from support.transfer import LIBRARY, WITH_FIELD_DEADLINES, Application, addr, contents, fill, quorate, send
from support.transfer import arrives

pytestmark = pytest.mark.slow_elections


@pytest.fixture
def node(make_cluster):
    return make_cluster().start(1).nodes[0]


def live(source, node):
    return ["import", f"redis://{addr(source)}", "--into", addr(node)]


def load(beside, kind, file):
    return beside.redis(kind, f"dir {file.parent}", f"dbfilename {file.name}", "sanitize-dump-payload yes")


@pytest.mark.extended_except("redis-valkey", "valkey-redis")
@pytest.mark.parametrize(("kind", "back"), [("system", "redis72"), ("redis", "valkey"), ("valkey", "redis")])
def test_a_file_comes_in_and_goes_out(beside, node, tmp_path, kind, back):
    source, timed = beside.redis(kind, "maxmemory-policy " + ("volatile-lfu" if kind == "redis" else "volatile-lru")), kind in WITH_FIELD_DEADLINES
    fill(source, kind, timed)
    if kind == "redis":
        send(source, ["XADD x 1 a b", "XADD x IDMP me 1 * a b", "XGROUP CREATE x g 0", "XREADGROUP GROUP g c STREAMS x >", "XNACK x g FAIL IDS 1 1-0"])
    said = quorate("import", source.save(), "--into", addr(node), "--functions")
    assert f"verified {len(contents(source))} keys: 0 differences" in said
    assert contents(node, timed) == contents(source, timed)
    assert "--merge" in quorate("import", source.save(), "--into", addr(node), ends_with=1)

    file = tmp_path / "out.rdb"
    if timed:
        assert "deadlines of members" in quorate("export", file, "--addr", addr(node), ends_with=1)
    quorate("export", file, "--addr", addr(node), *["--skip-unsupported"] * timed)
    loaded = load(beside, back, file)
    assert contents(loaded) == contents(source)
    assert loaded.call("FCALL", "answer", 0) == 42
    assert "exists" in quorate("export", file, "--addr", addr(node), ends_with=1)


def test_encodings_that_no_server_here_writes(node, tmp_path):
    file = tmp_path / "made.rdb"
    in_seconds, zipmap, scores_as_text = b"\xfd\x00\x00\x00\xf0", b"\x09\x01h\x08\x01\x01f\x01\x01v?\xff", b"\x03\x01z\x02\x01a\x031.5\x01b\xfe"
    file.write_bytes(b"REDIS0003\xfe\x00" + in_seconds + zipmap + scores_as_text + b"\xfd\x01\x00\x00\x00\x00\x03old\x01v\xff")
    assert "1 more had expired" in quorate("import", file, "--into", addr(node))
    pack = b"\x0c\x00\x00\x00\x02\x00\x07\x01\x81p\x02\xff"
    file.write_bytes(b"REDIS0015\xf2\x07\x01\x01f" + b"\x20\x01t\x07\x01w" + b"\x1e\x01u\x0c" + pack + b"\xff" + bytes(8))
    quorate("import", file, "--into", addr(node), "--merge")
    assert send(node, ["HGET h f", "EXPIRETIME h", "ZMSCORE z a b", "HGET t f", "HGET u f", "DBSIZE"]) == [b"v", 0xF0000000, [b"1.5", b"inf"], b"w", b"p", 4]


def test_a_bad_file_is_refused_with_the_offset(beside, node, tmp_path):
    source, r, file = beside.redis(), random.Random(2), tmp_path / "bad.rdb"
    fill(source, 1)
    whole, head, end = source.save().read_bytes(), b"REDIS0011", b"\xff" + bytes(8)
    places = [r.randrange(len(whole)) for _ in range(8)]
    for bad, why in [
        *[(whole[:at], "cut off") for at in [0, *places, len(whole) - 1]],
        *[(whole[:at] + bytes([whole[at] ^ 0x40]) + whole[at + 1 :], "at offset") for at in places],
        (b"no file of Redis", "at offset 0: it is neither an RDB file nor an AOF"),
        (whole + b"*1\r\n", f"at offset {len(whole)}: more follows"),
        (head + b"\x00\x01k\x81" + b"\x7f" * 8 + end, "at offset 9: it is cut off or damaged"),
        (head + b"\x02\x01k\x81" + b"\x7f" * 8 + end, "at offset 9"),
        (head + b"\x00\xc3\x02\x80\x10\x00\x00\x00\x00a\x01v" + end, "cannot be unpacked"),
        (head + b"\x63\x01k" + end, "type 99"),
        (head + b"\x10\x01k\x03bad" + end, 'key "k" at offset 9 is refused'),
        (head + b"\xfe\x20\x00\x01k\x01v" + end, "database 32"),
    ]:
        file.write_bytes(bad)
        said = quorate("import", file, "--into", addr(node), ends_with=1)
        assert why in said and "nothing was written" in said
    assert contents(node) == {}

    file.write_bytes(head + b"\x00\x01k\x01c\x00\x01k\x01d" + end)
    quorate("import", file, "--into", addr(node), ends_with=1)
    file.write_bytes(head + b"\x00\x01k\x01a\x00\x01k\x01b" + end)
    assert "is not finished" in quorate("import", file, "--into", addr(node), ends_with=1)
    assert '"k": the values differ' in quorate("import", file, "--into", addr(node), "--anew", ends_with=1)
    quorate("import", "--finish", "--into", addr(node))
    assert node.call("KEYS", "*") == [b"k"]


def test_what_has_no_meaning_here_is_skipped_only_when_asked(beside, node):
    source = beside.redis("redis")
    send(source, ["VADD v VALUES 2 1 1 e", "ARSET a 5 word 7 1.5 " + "x" * 70, "ARINSERT b x", "SET k 1", ["FUNCTION", "LOAD", LIBRARY]])
    said = quorate("import", source.save(), "--into", addr(node), ends_with=1)
    assert 'module vectorset, such as key "v"' in said and "arrays" in said and node.call("DBSIZE") == 0
    assert "left out 2 times: arrays" in quorate("import", source.save(), "--into", addr(node), "--skip-unsupported")
    assert send(node, ["KEYS *", "FUNCTION LIST"]) == [[b"k"], []]

    assert "needs an empty one" in quorate(*live(source, node), ends_with=1)
    send(node, ["DEL k"])
    send(source, ["DEL v a b"])
    importer = beside.quorate(*live(source, node))
    importer.wait_says("copied")
    send(source, ["VADD v VALUES 2 1 1 e", "RENAME v w", "INCR k"])
    assert importer.process.wait(60) == 1 and "the command VADD" in importer.log()
    quorate(*live(source, node), "--skip-unsupported", "--cut-over")
    assert contents(node) == {(0, b"k"): (b"2", -1)}


def test_an_import_goes_on_where_it_was(node, tmp_path):
    file, value = tmp_path / "large.rdb", b"\x80\x00\x08\x00\x00" + bytes(512 << 10)
    keys = b"".join(b"\x00\x02%02d" % n + value for n in range(34))
    file.write_bytes(b"REDIS0011" + keys + b"\x01\x04last\x01\x01v\xff" + bytes(8))
    send(node, ["ACL SETUSER mover on >secret ~* +@all -restore"])
    line = ["import", file, "--into", addr(node), "--user", "mover", "--password", "secret", "--samples", 0]
    assert "run the same command to resume it" in quorate(*line, ends_with=1)
    send(node, ["ACL SETUSER mover +restore"])
    assert "imported 3 keys" in quorate(*line)
    assert node.call("DBSIZE") == 35


@pytest.mark.extended_except("redis")
@pytest.mark.parametrize("kind", ["redis", "valkey"])
def test_a_live_move_outlives_source_leader_and_importer(beside, cluster, long, figures, kind):
    source, leader = beside.redis(kind, "repl-diskless-sync-delay 3" if kind == "redis" else "repl-diskless-sync no"), cluster.leader()
    other, seconds = cluster.others(leader)[0], 5 if long else 0.3
    fill(source, 2, True)
    send(source, [["ACL", "SETUSER", "app", "on", ">secret", "~a*", "+get", "(~b* +set)"], "CONFIG REWRITE"])
    with Application(source, 5000 if long else 500, True) as application:
        importer = beside.quorate(*live(source, leader), "--functions")
        importer.wait_says("following")
        application.go_on(seconds)
        with contextlib.suppress(OSError):
            source.call("SHUTDOWN", "SAVE" if kind == "redis" else "NOSAVE")  # Valkey goes back to the file of the first copy
        source.process.wait(60)
        source.start()
        arrives(source, other)
        copies = importer.log().count("starting a full sync")
        application.go_on(seconds)
        leader.kill()
        application.go_on(seconds)
        arrives(source, other)
        importer.kill()
        second = beside.quorate(*live(source, other), "--functions")
        second.wait_says("resuming at offset")
        last = beside.quorate(*live(source, other), "--functions", "--users", "--cut-over")
        assert second.process.wait(60) == 0 and "has taken over" in second.log()
        application.go_on(seconds)
        rate, stopped = application.sent / (time.monotonic() - application.began), time.monotonic()
    assert last.process.wait(120) == 0 and "Point the clients" in last.log()
    figures(writes_a_second=round(rate), cut_over_s=round(time.monotonic() - stopped, 1))
    assert not long or rate > 4900
    assert (importer.log() + second.log() + last.log()).count("starting a full sync") == copies, "a copy would hide what was done twice"
    assert ": 0 differences" in quorate("compare", addr(source), addr(other))
    assert contents(other, True) == contents(source, True)
    assert other.call("FCALL", "answer", 0) == 42
    assert send(other, ["AUTH app secret", "SET b 1"]) == ["OK", "OK"]


def test_a_transaction_whose_fate_is_unknown_happens_once(beside, node):
    """The importer's connection breaks at EXEC: once the node has got that, and once it gets it much later."""
    source, fates, late = beside.redis(), ["done", "late"], []

    def relay(client):
        with contextlib.suppress(OSError), client:
            asked, upstream, is_meant = Connection(None, 120, client), node.connect(), False
            while True:
                words = asked.receive()
                is_meant |= words[0] == b"INCR"
                if words == [b"EXEC"] and is_meant and fates:
                    return upstream.call("EXEC") if fates.pop(0) == "done" else late.append(upstream)
                # It is to know no other way to the node.
                upstream.send(*(["PING"] if words[1:2] == [b"NODE"] else words))
                client.sendall(encoded(upstream.receive()))

    def encoded(reply):
        if isinstance(reply, list):
            return b"*%d\r\n" % len(reply) + b"".join(map(encoded, reply))
        if isinstance(reply, bytes):
            return b"$%d\r\n%s\r\n" % (len(reply), reply)
        return b"$-1\r\n" if reply is None else ({int: ":", str: "+", ErrorReply: "-"}[type(reply)] + f"{reply}\r\n").encode()

    def accept():
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=relay, args=[listener.accept()[0]], daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        beside.quorate("import", f"redis://{addr(source)}", "--into", f"127.0.0.1:{listener.getsockname()[1]}").wait_says("copied")
        for _ in range(2):
            source.call("INCR", "n")
            arrives(source, node)
            arrives(source, node)
        assert late[0].call("EXEC") is None
        assert node.call("GET", "n") == b"2"
        listener.shutdown(socket.SHUT_RDWR)


def test_the_cut_over_brings_what_the_stream_does_not_tell(beside, node, tmp_path):
    source = beside.redis("redis")
    users = ["ACL SETUSER gone on nopass +@all", "ACL SETUSER app on nopass ~* +@all -hotkeys -@array -del"]
    send(source, [*users, ["FUNCTION", "LOAD", LIBRARY], ["SADD", "jobs", *range(3000)]])
    node.call("CONFIG", "SET", "maxmemory", "1gb", "maxmemory-policy", "allkeys-lru")
    assert "noeviction" in quorate(*live(source, node), ends_with=1)
    node.call("CONFIG", "SET", "maxmemory-policy", "noeviction")
    beside.quorate(*live(source, node), "--users").wait_says("following")
    send(source, ["ACL DELUSER gone", *["XADD orders IDMP shop 17 * n 1", "XADD orders IDMPAUTO shop * n 2"] * 2])
    arrives(source, node)
    assert "is not finished" in quorate("export", tmp_path / "early.rdb", "--addr", addr(node), ends_with=1)
    last = beside.quorate(*live(source, node), "--users", "--functions", "--cut-over")
    last.wait_says("The cut-over starts")
    # In the stream these look like members that expire. Behind a stall of this process the cut-over may come, so no more follow then.
    began = before = time.monotonic()
    with source.connect() as worker:
        while (now := time.monotonic()) < min(before + 0.5, began + 4):
            worker.call("SPOP", "jobs")
            before = now
            time.sleep(0.1)
    assert last.process.wait(120) == 0
    assert contents(node) == contents(source) and node.call("XLEN", "orders") == 2
    assert node.call("FCALL", "answer", 0) == 42
    assert node.call("ACL", "USERS") == [b"app", b"default"] and b"no permissions" in node.call("ACL", "DRYRUN", "app", "DEL", "k")


def test_a_library_of_valkey_comes_along(beside, node):
    source = beside.redis("valkey")
    source.call("FUNCTION", "LOAD", "#!lua name=lib\nserver.register_function('ping', function() return server.call('PING') end)")
    quorate("import", source.save(), "--into", addr(node), "--functions")
    assert node.call("FCALL", "ping", 0) == node.call("EVAL", "return server.call('PING')", 0) == "PONG"


def test_only_the_source_lets_keys_expire(beside, node):
    source = beside.redis("valkey")
    importer = beside.quorate(*live(source, node))
    importer.wait_says("following")
    importer.process.send_signal(signal.SIGSTOP)
    renewed = ["SET session 1 PX 200", "EXPIRE session 9000", "HSETEX h PX 200 FIELDS 1 f v", "HEXPIRE h 9000 FIELDS 1 f"]
    send(source, ["MULTI", *renewed, "SET limit 1 PX 200", "INCR limit", "SWAPDB 0 1", "EXEC"])
    time.sleep(0.3)
    importer.process.send_signal(signal.SIGCONT)
    arrives(source, node)
    node.call("SET", "stranger", 1)
    assert '"stranger": only in B' in quorate(*live(source, node), "--cut-over", ends_with=1)
    node.call("DEL", "stranger")
    expected = contents(source, True)
    source.kill()
    quorate("import", "--finish", "--into", addr(node))
    assert (1, b"session") in expected and contents(node, True) == expected


def test_the_primary_of_sentinels_is_followed_through_a_failover(beside, node):
    first = beside.redis("system", "user mover on >p@ss ~* +@all")
    second = beside.redis("system", "user mover on >p@ss ~* +@all").follow(first)
    sentinel = beside.redis("system", "sentinel monitor main {} {} 1".format(*first.address))
    assert "is a Sentinel" in quorate(*live(sentinel, node), ends_with=1)
    said = quorate("import", f"redis://mover:wrong-one@{addr(first)}", "--into", addr(node), ends_with=1)
    assert "WRONGPASS" in said and "wrong-one" not in said
    line = ["import", f"redis+sentinel://mover:p%40ss@{addr(sentinel)}/main", "--into", addr(node)]
    beside.quorate(*line)
    with Application(first, 300) as application:
        arrives(first, node)
        application.go_on(0.3)
    eventually(lambda: sentinel.call("SENTINEL", "FAILOVER", "main"), "a failover begins")
    arrives(second, node)
    quorate(*line, "--cut-over")
    assert contents(node) == contents(second)


def test_each_primary_of_a_cluster_is_followed(beside, node):
    a, b = (beside.redis("redis", "cluster-enabled yes") for _ in range(2))
    send(b, ["CLUSTER ADDSLOTSRANGE 8000 16000"])
    send(a, ["CLUSTER ADDSLOTSRANGE 0 7999 16001 16383", ["CLUSTER", "MEET", *b.address]])
    eventually(lambda: all(b"cluster_state:ok" in one.call("CLUSTER", "INFO") for one in (a, b)), "the cluster is whole")

    def write(count):
        for one in (a, b):
            with one.connect() as connection:
                connection.pipeline([["INCR", f"k{n}"] for n in range(count)])  # each refuses those of the other

    write(200)
    importer = beside.quorate(*live(a, node), "--functions")
    importer.wait_says("following")
    a.call("FLUSHALL")
    write(100)
    for one in (a, b):
        one.call("FUNCTION", "LOAD", LIBRARY)
    eventually(lambda: node.call("DBSIZE") == a.call("DBSIZE") + b.call("DBSIZE") + 1, "only the keys of one have gone")
    key = b.call("RANDOMKEY")
    slot, of_a, of_b = b.call("CLUSTER", "KEYSLOT", key), a.call("CLUSTER", "MYID"), b.call("CLUSTER", "MYID")
    a.call("CLUSTER", "SETSLOT", slot, "IMPORTING", of_b)
    b.call("MIGRATE", *a.address, "", 0, 10000, "KEYS", *b.call("CLUSTER", "GETKEYSINSLOT", slot, 9))
    assert importer.process.wait(60) == 1 and "slots move" in importer.log()
    for one in (a, b):
        one.call("CLUSTER", "SETSLOT", slot, "NODE", of_a)
    quorate(*live(a, node), "--functions", "--anew", "--cut-over")
    assert contents(node) == {(0, key): (one.call("GET", key), -1) for one in (a, b) for key in one.call("KEYS", "*")}


def test_replicas_of_redis_and_valkey_follow_a_node(beside, cluster, long):
    leader = cluster.leader()
    node = cluster.others(leader)[0]
    replicas = {kind: beside.redis(kind, "propagation-error-behavior panic") for kind in ("redis72", "redis", "valkey")}
    fill(node, 3, True)
    with Application(node, 5000 if long else 300, True) as application:
        for replica in replicas.values():
            replica.follow(node)
        leader.kill()
        application.go_on(5 if long else 0.5)
    send(node, ["SWAPDB 3 4", "MULTI", "SELECT 15", "SET a 1", "FLUSHDB", "MSET b 1 c 2 d 3", "EXEC", "FUNCTION DELETE lib"])
    for kind, replica in replicas.items():
        arrives(node, replica)
        assert contents(replica, kind in WITH_FIELD_DEADLINES) == contents(node, kind in WITH_FIELD_DEADLINES)
        assert replica.call("FUNCTION", "LIST") == []
    variety.send(node, 5, 1, 1000 if long else 40)
    for kind in WITH_FIELD_DEADLINES:
        arrives(node, replicas[kind])
        quorate("compare", addr(node), addr(replicas[kind]))
    eventually(lambda: node.call("INFO", "replication").count(b",behind=0\r") == 3, "all confirm all")
    assert node.log().count("starting a full sync of a Redis replica") == 3
    for replica in replicas.values():
        replica.call("REPLICAOF", "NO", "ONE")
    eventually(lambda: node.info("replication")["quorate_mirrors"] == "0", "nothing is noted any more")


def test_a_redis_replica_keeps_nothing_of_an_abandoned_history(beside, make_cluster, tmp_path):
    (node,) = make_cluster().start(1).nodes
    node.kill()
    volume = shutil.copytree(node.folder, tmp_path / "volume")
    replica = beside.redis("valkey").follow(node.restart())
    node.call("SET", "old", 1)
    eventually(lambda: replica.call("GET", "old"), "the replica has the write")

    node.kill()
    shutil.rmtree(node.folder)
    shutil.move(volume, node.folder)
    node.restart().call("SET", "new", 1)
    eventually(lambda: replica.call("GET", "new"), "the replica follows again")
    assert replica.call("GET", "old") is None


def test_shards_are_exported_and_mirrored_as_one_database(beside, make_cluster, tmp_path):
    node, accounts = make_cluster(["shards=4"]).start(1).nodes[0], [f"{side}{k}" for side in ("from", "to") for k in range(10)]
    eventually(lambda: node.info("replication")["quorate_shards"] == "4", "there are four shards")
    replica = beside.redis("valkey", "propagation-error-behavior panic").follow(node)

    def balances(server):
        return [int(value or 0) for value in server.call("MGET", *accounts)]

    with Application(node, 1000) as application:
        application.go_on(0.1)
        node.call("QUORATE", "SHARDS", 3)
        for n in range(3):
            quorate("export", tmp_path / f"{n}.rdb", "--addr", addr(node))
            found = balances(load(beside, "valkey", tmp_path / f"{n}.rdb"))
            assert any(found) and sum(found) == 0
            for _ in range(30):
                assert sum(eventually(lambda: balances(replica), "the replica answers")) == 0
    arrives(node, replica)
    assert contents(replica) == contents(node)
    quorate("backup", "--addr", addr(node), "--to", tmp_path / "backups")
    quorate("export", tmp_path / "old.rdb", "--from", tmp_path / "backups")
    assert contents(load(beside, "valkey", tmp_path / "old.rdb")) == contents(node)


def test_tools_read_the_stream_within_rights_and_limits(beside, node, tmp_path):
    send(node, ["SET k v", "LOCK door 90000", "ACL SETUSER tool on nopass +sync", "ACL SETUSER app on nopass ~* +@all -@dangerous"])
    assert "1 locks and work queues" in quorate("export", tmp_path / "no.rdb", "--addr", addr(node), ends_with=1)
    assert "NOPERM" in quorate("export", tmp_path / "no.rdb", "--addr", addr(node), "--user", "app", "--password", "x", ends_with=1)
    assert not (tmp_path / "no.rdb").exists()
    subprocess.run(["redis-cli", "-u", f"redis://{addr(node)}", "--rdb", tmp_path / "cli.rdb"], check=True, timeout=60)
    assert contents(load(beside, "redis", tmp_path / "cli.rdb")) == {(0, b"k"): (b"v", -1)}
    too_much = [["CONFIG", "SET", "client-output-buffer-limit", "replica 1000 0 0"], ["SET", "k", "x" * 2000]]
    for end in (too_much, ["ACL SETUSER tool -sync", "SET k x"]):
        with node.connect() as tool:
            tool.call("AUTH", "tool", "x")
            tool.send("SYNC")
            stream = tool.sock.makefile("rb", buffering=0)
            length = int(next(line for line in stream if line.strip())[1:])
            copy = b"".join(stream.read(1) for _ in range(length))
            assert copy.startswith(b"REDIS0011") and copy[-9] == 0xFF
            node.call("RPUSH", "l", "a")
            lines = (line for line in iter(tool.receive, None) if line[0] not in (b"PING", b"SELECT"))
            assert next(lines) == [b"RPUSH", b"l", b"a"]
            send(node, end)
            with pytest.raises(ConnectionError):
                next(lines)


def test_compare_names_each_kind_of_difference(beside, node):
    other = beside.redis("valkey", "hash-max-listpack-entries 0", "zset-max-listpack-entries 0", "stream-node-max-entries 1")
    same = ["MSET string 1 type 1 ttl 1", "RPUSH list a b", "SADD set a", "HSET hash a 1 b 2", "HSET field a 1", "ZADD zset 1 a", "XADD x 1 a b"]
    for server in (node, other):
        send(server, [*same, "XADD x 2 a b", "XGROUP CREATE x g 0", "XREADGROUP GROUP g c STREAMS x >", *[f"SET k{n} 1" for n in range(41)]])
    began = time.monotonic()
    assert "compared 50 keys: 0 differences" in quorate("compare", addr(node), addr(other), "--rate", 200)
    assert time.monotonic() - began >= 0.5
    assert "compared 7 keys" in quorate("compare", addr(node), addr(other), "--samples", 7)
    send(other, ["INCR string", "COPY set type REPLACE", "PEXPIREAT ttl 4000000000000", "LMOVE list list LEFT RIGHT", "SADD set b", "HSET hash a 2 b 1"])
    send(other, ["HEXPIRE field 9000 FIELDS 1 a", "ZADD zset 2 a", "XACK x g 1", "MOVE k0 9"])
    said = quorate("compare", addr(node), addr(other), ends_with=1).splitlines()
    assert {line for line in said if line.startswith("db ")} == {
        *[f'db 0 "{key}": the values differ' for key in ("string", "list", "set", "hash", "zset", "x")],
        'db 0 "type": a string in A, a set in B',
        'db 0 "ttl": expires never in A, at 4000000000000 in B',
        'db 0 "field": deadlines of members differ',
        'db 0 "k0": only in A',
        'db 9 "k0": only in B',
    }


@pytest.mark.extended
def test_a_cut_over_fails_if_another_importer_takes_over(beside, node):
    source = beside.redis()
    # The writes delay the cut-over.
    with Application(source, 500):
        cut_over = beside.quorate(*live(source, node), "--cut-over")
        cut_over.wait_says("following")
        beside.quorate(*live(source, node))
        assert cut_over.process.wait(60) == 1 and "no cut-over: another" in cut_over.log()


@pytest.mark.extended
def test_a_stalled_batch_has_no_effect_after_the_import(beside, node):
    source, stalled = beside.redis(), []
    source.call("SET", "stalled-key", "old")

    def forward(origin, target):
        with contextlib.suppress(OSError):
            while data := origin.recv(1 << 20):
                if b"ONCE" in data and b"MULTI" in data:
                    while not data.endswith(b"EXEC\r\n"):
                        data += origin.recv(1 << 20)
                    return stalled.append((origin, target, data))
                target.sendall(data)

    def accept():
        with contextlib.suppress(OSError):
            while True:
                client, upstream = listener.accept()[0], socket.create_connection(node.address)
                threading.Thread(target=forward, args=[client, upstream], daemon=True).start()
                threading.Thread(target=forward, args=[upstream, client], daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        first = beside.quorate("import", f"redis://{addr(source)}", "--into", f"127.0.0.1:{listener.getsockname()[1]}")
        eventually(lambda: stalled, "a batch is on its way")
        first.kill()
        listener.shutdown(socket.SHUT_RDWR)

    quorate(*live(source, node), "--cut-over")
    node.call("SET", "stalled-key", "new")
    executed = node.info("commandstats")["cmdstat_exec"]
    _, upstream, data = stalled[0]
    upstream.sendall(data)
    eventually(lambda: node.info("commandstats")["cmdstat_exec"] != executed, "the node has got the batch")
    assert node.call("GET", "stalled-key") == b"new"


@pytest.mark.extended
def test_a_cut_over_from_a_replica_asks_the_named_primary(beside, node):
    primary = beside.redis()
    replica = beside.redis("system", f"replicaof 127.0.0.1 {primary.address[1]}")
    primary.call("SET", "a", 1)
    eventually(lambda: replica.call("GET", "a"), "the replica follows")
    line = [*live(replica, node), "--cut-over", "--source-primary"]
    assert "is not the primary of the source" in quorate(*line, addr(beside.redis()), ends_with=1)
    assert "is a replica too" in quorate(*line, addr(replica), ends_with=1)
    assert node.call("DBSIZE") == 0

    primary.call("ACL", "SETUSER", "importer", "on", ">right", "+info")
    assert "WRONGPASS" in quorate(*line, f"redis://importer:wrong@{addr(primary)}", ends_with=1)
    said = quorate(*line, f"redis://importer:right@{addr(primary)}")
    assert "the last writes of its primary" in said and "WARNING" not in said


@pytest.mark.extended
def test_a_named_primary_of_a_source_that_is_no_replica_is_reported(beside, node):
    source = beside.redis()
    assert "has no effect" in quorate(*live(source, node), "--cut-over", "--source-primary", addr(source))


@pytest.mark.extended
def test_a_cut_over_from_a_replica_waits_for_a_heartbeat_and_contacts_no_unnamed_primary(beside, node):
    primary = beside.redis("system", "repl-ping-replica-period 1")
    replica = beside.redis().follow(primary)
    primary.call("CONFIG", "RESETSTAT")
    said = quorate(*live(replica, node), "--cut-over")
    assert "a heartbeat of its primary" in said and "cannot be detected" in said
    assert b"cmdstat_info" not in primary.call("INFO", "commandstats")
