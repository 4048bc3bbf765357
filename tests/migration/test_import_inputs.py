"""`quorate import` of AOFs, compressed files and pipes, the check before the first write, and clusters with disabled commands."""

import bz2
import contextlib
import gzip
import io
import lzma
import os
import shutil
import signal
import subprocess
import tarfile
import time

import pytest
from support.cluster import SLOW_ELECTIONS, Cluster, binary, eventually
from support.resp_client import encode
from support.transfer import LIBRARY, Beside, addr, contents, fill, quorate, send

RDB_HEAD, RDB_END = b"REDIS0011", b"\xff" + bytes(8)


@pytest.fixture
def beside(tmp_path):
    with contextlib.closing(Beside(tmp_path)) as processes:
        yield processes


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("import"), SLOW_ELECTIONS) as cluster:
        yield cluster.start(1).nodes[0]


@pytest.fixture
def node(shared_node):
    send(shared_node, ["FLUSHALL", "FUNCTION FLUSH"])
    return shared_node


def load(node, path, *options):
    node.call("FLUSHALL")
    return quorate("import", path, "--into", addr(node), *options)


def refusal(node, path, *options):
    node.call("FLUSHALL")
    output = quorate("import", path, "--into", addr(node), *options, ends_with=1)
    assert "nothing was written" in output and contents(node) == {}
    return output


def aof(*lines):
    return b"".join(encode(*line.split()) for line in lines)


def written(path, data):
    path.write_bytes(data)
    return path


def rewrite(source):
    source.call("BGREWRITEAOF")
    eventually(lambda: b"aof_rewrite_in_progress:0" in source.call("INFO", "persistence"), "the AOF is rewritten")


@pytest.mark.parametrize(("kind", "preamble"), [("redis", "no"), ("valkey", "yes")])
def test_every_form_of_an_aof_is_imported(beside, node, tmp_path, kind, preamble):
    source = beside.redis(kind, "appendonly yes", "appendfsync always", "aof-timestamp-enabled yes", f"aof-use-rdb-preamble {preamble}")
    fill(source, 1, True)
    send(source, ["MSET balance 100 deleted 1", "XADD e 1 a b", "XGROUP CREATE e g 0", "XREADGROUP GROUP g c STREAMS e >"])
    if kind == "redis":
        send(source, ["XADD e IDMP me 1 * a b", "XNACK e g FAIL IDS 1 1-0", "XCFGSET e IDMP-MAXSIZE 5", "XADD e IDMP me 2 * a b"])
    rewrite(source)
    send(source, ["MULTI", "INCRBY balance -95", "DEL deleted", "SELECT 3", "RPUSH new a", "EXEC"])
    source.call("DEBUG", "LOADAOF")  # a base of commands lacks the pending IDs of deleted entries
    expected, directory = contents(source, True), source.folder / "appendonlydir"
    [base], [incremental], [manifest] = (list(directory.glob(pattern)) for pattern in ("*.base.*", "*.incr.aof", "*.manifest"))
    load(node, directory, "--functions")
    assert contents(node, True) == expected and node.call("FCALL", "answer", 0) == 42

    compressed = tmp_path / "compressed"
    compressed.mkdir()
    for file in directory.iterdir():
        written(compressed / f"{file.name}.gz", gzip.compress(file.read_bytes(), 1))
    single = written(tmp_path / "appendonly.aof", base.read_bytes() + incremental.read_bytes())
    for path in (source.folder, manifest, base, incremental, compressed / f"{base.name}.gz", single):
        assert f"verified {len(expected)} keys: 0 differences" in load(node, path)
        assert node.call("MGET", "balance", "deleted") == [b"5", None], path

    assert "is one part of an AOF" in load(node, shutil.copy(base, tmp_path))
    assert node.call("GET", "balance") == b"100"
    incremental.unlink()
    assert incremental.name in refusal(node, directory)


@pytest.mark.parametrize("name", ["appendonly.aof", "appendonlydir/a.1.incr.aof", "renamed/a.1.incr.aof"])
def test_the_other_of_an_aof_and_an_rdb_file_is_named(node, tmp_path, name):
    log, whole = tmp_path / name, tmp_path / name.split("/")[0]
    if log != whole:
        whole.mkdir()
        written(whole / "a.manifest", b"file a.1.incr.aof seq 1 type i\n")
    os.utime(written(log, aof("SET k aof")), (2000, 2000))
    assert "not imported" not in load(node, whole)
    dump = written(tmp_path / "dump.rdb", RDB_HEAD + b"\x00\x01k\x03rdb" + RDB_END)
    os.utime(dump, (2060, 2060))
    assert f"WARNING: the RDB file {dump} is 60 s newer" in load(node, whole).splitlines()[-1]
    assert f"note: the AOF {whole} is 60 s older" in load(node, dump)
    os.utime(dump, (1000, 1000))
    written(tmp_path / "nodes-6379.conf", b"")
    output = load(node, dump)
    assert f"WARNING: the AOF {whole} is 1000 s newer" in output and "only the keys of its own slots" in output
    assert node.call("GET", "k") == b"rdb"


def test_ttls_do_not_fire_during_the_replay(node, tmp_path):
    renewed = ["SET session 1 PXAT 1000", "INCR session", "PEXPIREAT session 4000000000000"]
    fields = ["HSETEX h PXAT 1000 FIELDS 2 kept 1 gone 1", "HINCRBY h kept 1", "HPERSIST h FIELDS 1 kept"]
    preamble = RDB_HEAD + b"\xfc" + (1000).to_bytes(8, "little") + b"\x00\x04base\x011" + RDB_END
    load(node, written(tmp_path / "a.aof", preamble + aof(*renewed, *fields, "PERSIST base", "SET limit 1 PXAT 1000", "INCR limit")))
    assert contents(node, True) == {(0, b"session"): (b"2", 4000000000000), (0, b"h"): ([(b"kept", b"2", -1)], -1), (0, b"base"): (b"1", -1)}


def test_only_the_last_file_may_be_truncated(node, tmp_path):
    whole, unrelated = aof("INCR n"), written(tmp_path / "x.manifest", b"of another program")
    for tail in (aof("INCR n")[:-3], aof("MULTI", "INCR n")):
        output = load(node, written(tmp_path / "a.aof", whole + tail))
        assert f"is truncated. The incomplete command or transaction at offset {len(whole)} is ignored ({len(tail)} bytes)" in output
        assert node.call("GET", "n") == b"1"
    written(tmp_path / "b.aof", whole)
    written(unrelated, b"file a.aof seq 1 type b\nfile b.aof seq 1 type i\n")
    assert "only the last file" in refusal(node, tmp_path)
    assert "the AOF is damaged" in refusal(node, written(tmp_path / "c.aof", whole + bytes(9) + whole))
    assert "gzip stream is cut off" in refusal(node, written(tmp_path / "c.aof", gzip.compress(whole * 200)[:-5]))


def test_an_aof_with_a_failing_command_is_refused_before_the_first_write(node, tmp_path):
    for line, reason in [("TS.ADD j 1 1", "the command TS.ADD"), ("SET j 1 SOMEDAY", "syntax error"), ("CONFIG SET port 1", "the command CONFIG")]:
        file = written(tmp_path / "a.aof", aof("SET a 1", line, "SET b 1"))
        output = refusal(node, file)
        assert reason in output and f"at offset {len(aof('SET a 1'))}" in output
        assert reason in load(node, file, "--skip-unsupported")
        assert sorted(node.call("KEYS", "*")) == [b"a", b"b"]
    assert "database 99" in refusal(node, written(tmp_path / "a.aof", aof("SET a 1", "SELECT 99", "SET a 1")))


def test_an_interrupted_aof_import_goes_on_and_counts_once(node, tmp_path):
    large = [f"SETRANGE k{n} {1 << 20} x" for n in range(17)]
    file = written(tmp_path / "a.aof", aof("FLUSHALL", "INCR n", *large, "SELECT 1", "RPUSH l a"))
    send(node, ["SET mine 1", "ACL SETUSER mover on >secret ~* +@all -restore"])
    line = ["import", file, "--into", addr(node), "--user", "mover", "--password", "secret", "--merge", "--samples", 0]
    assert "run the same command to resume it" in quorate(*line, ends_with=1)
    send(node, ["ACL SETUSER mover +restore"])
    output = quorate(*line)
    assert "resuming" in output and "imported 19 keys" not in output
    assert send(node, ["MGET n mine", "DBSIZE", "SELECT 1", "LRANGE l 0 -1"]) == [[b"1", b"1"], 19, "OK", [b"a"]]


def test_gzip_and_pipes_are_read_and_other_formats_are_named(node, tmp_path):
    rdb = RDB_HEAD + b"\x00\x01k\x01v" + RDB_END
    from_redis_cli, two_members = rdb + b"0123456789abcdef0123" * 2, gzip.compress(rdb[:11]) + gzip.compress(rdb[11:])
    for path, data in [("-", from_redis_cli), ("-", two_members), ("/dev/stdin", aof("SET k v")), ("-", gzip.compress(aof("SET k v")))]:
        node.call("FLUSHALL")
        subprocess.run([binary(), "import", path, "--into", addr(node)], input=data, check=True, timeout=60)
        assert contents(node) == {(0, b"k"): (b"v", -1)}
    archive, wrong_checksum = io.BytesIO(), bytearray(gzip.compress(RDB_HEAD + b"\x00\x01k\x44\x00" + bytes(1024) + RDB_END))
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        tar.add(written(tmp_path / "dump.rdb", rdb), "dump.rdb")
    wrong_checksum[-6] ^= 1
    formats = {"xz -dc": lzma.compress(rdb), "bzip2": bz2.compress(rdb), "zstd": b"\x28\xb5\x2f\xfd" + rdb, "tar archive": archive.getvalue()}
    for reason, data in (formats | {"gzip stream": wrong_checksum}).items():
        assert reason in refusal(node, written(tmp_path / "input", data))
    assert "without the manifest" in refusal(node, tmp_path)


def test_the_check_refuses_what_the_cluster_would(node, tmp_path):
    first, library = RDB_HEAD + b"\x00\x01a\x01v", b"#!lua name=lib\nno Lua"
    duplicate_member = written(tmp_path / "set.rdb", first + b"\x02\x01s\x02\x01x\x01x" + RDB_END)
    assert 'key "s" at offset 14 is refused' in refusal(node, duplicate_member)
    assert 'damaged, such as key "s"' in load(node, duplicate_member, "--skip-unsupported")
    assert node.call("KEYS", "*") == [b"a"]
    assert "the library" in refusal(node, written(tmp_path / "f.rdb", first + b"\xf5" + bytes([len(library)]) + library + RDB_END), "--functions")
    node.call("CONFIG", "SET", "proto-max-bulk-len", "1mb")
    output = refusal(node, written(tmp_path / "large.aof", aof("SET a 1", f"SETRANGE k {1 << 20} x")))
    node.call("CONFIG", "SET", "proto-max-bulk-len", "512mb")
    assert "proto-max-bulk-len" in output


def test_what_redis_tolerates_in_old_files_is_imported(beside, node, tmp_path):
    source = beside.redis("system", "rdbcompression no")
    send(source, [f"XADD events {n} field value" for n in (1, 2, 3)])
    dump, length_and_ids = source.save().read_bytes(), b"\xff\x03\x03\x00\x01\x00"
    assert dump.count(length_and_ids) == 1
    empty_collections = b"\x02\x01s\x00" + b"\x0b\x01i\x08\x02" + bytes(7)
    load(node, written(tmp_path / "old.rdb", dump.replace(length_and_ids, b"\xff\x05" + length_and_ids[2:])[:-9] + empty_collections + RDB_END))
    assert contents(node) == contents(source) and node.call("XLEN", "events") == 3


def test_a_refused_psync_leaves_nothing(beside, node, tmp_path):
    source = beside.redis("system", 'rename-command PSYNC ""')
    assert "PSYNC is refused" in refusal(node, f"redis://{addr(source)}")
    # The same for an importer that is killed while it waits for the copy.
    replica = beside.redis("system", "replicaof {} {}".format(*source.address), 'rename-command SYNC ""', "masterauth wrong")
    importer = beside.quorate("import", f"redis://{addr(replica)}", "--into", addr(node))
    importer.wait_says("NOMASTERLINK")
    importer.kill()
    quorate("import", written(tmp_path / "a.aof", aof("SET k v")), "--into", addr(node))
    assert contents(node) == {(0, b"k"): (b"v", -1)}


RARE_FORMS = {
    "system": ["XADD x 5 a b", "XDEL x 5", "XSETID x 3", "XADD x 4 a b"],
    "redis": [
        *["MULTI", "HSETEX h FIELDS 1 px 1 PX 100", "HEXPIRE h 9000 FIELDS 1 px", "SET twice 1 PXAT 1 PX 100", "EXPIRE twice 9000", "EXEC"],
        *["SET s 1 IFNE 2 NX", "RPUSH l a b", f"LSET l {2**63 - 1} c", "MSET a abc b c c cdefg"],
        *[f"BITOP {operator} {operator} a b c" for operator in ("DIFF", "DIFF1", "ANDOR", "ONE")],
    ],
    "valkey": [
        *["HSET h none 1 short 1 long 1 gone 1", "HEXPIRE h 5000 FIELDS 1 short", "HEXPIRE h 9000 FIELDS 1 long", "HGETDEL h x 1 gone"],
        *["MULTI", "INCR n", "HEXPIRE h 7000 XX LT FIELDS 3 none short long", "INCR n", "EXEC", "HEXPIRE h 6000 XX GT FIELDS 3 none short long"],
        *["HSETEX late EX 5000000000 FIELDS 2 a 1 b 1", "HEXPIRE late 9000 LT FIELDS 1 a", "HEXPIRE late 9000 GT FIELDS 2 a b"],
        *["HSETEX o EX 9000 EX 8000 FIELDS 1 f v", f"HSETEX o FIELDS {1 - 2**63} g v"],
    ],
}


@pytest.mark.parametrize("kind", RARE_FORMS)
def test_rare_forms_of_replicated_commands_are_translated(beside, node, kind):
    source = beside.redis(kind)
    importer = beside.quorate("import", f"redis://{addr(source)}", "--into", addr(node))
    importer.wait_says("copied")
    importer.process.send_signal(signal.SIGSTOP)
    send(source, [*RARE_FORMS[kind], "SET done 1"])
    time.sleep(0.15)  # the TTLs that were renewed are over
    importer.process.send_signal(signal.SIGCONT)
    eventually(lambda: node.call("EXISTS", "done") or importer.process.poll() is not None, "all has arrived")
    assert importer.process.poll() is None
    importer.kill()
    quorate("import", "--finish", "--into", addr(node))
    assert contents(node, kind != "system") == contents(source, kind != "system")


def test_a_flushed_slot_of_valkey_is_removed(beside, node):
    source = beside.redis("valkey", "cluster-enabled yes")
    source.call("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    eventually(lambda: source.call("MSET", "{a}1", 1, "{a}2", 1), "the source serves")
    importer = beside.quorate("import", f"redis://{addr(source)}", "--into", addr(node))
    importer.wait_says("copied")
    send(source, ["SET b 1", ["CLUSTER", "FLUSHSLOT", source.call("CLUSTER", "KEYSLOT", "a")], "SET done 1"])
    eventually(lambda: node.call("EXISTS", "done"), "all has arrived")
    assert sorted(node.call("KEYS", "*")) == [b"b", b"done", b"quorate:import"]


def test_the_cut_over_copies_the_key_of_a_failed_command(beside, node):
    source = beside.redis("valkey")
    live = ["import", f"redis://{addr(source)}", "--into", addr(node)]
    send(source, ["GEOADD places 1 1 a", "ZADD inside 1 old", ["FUNCTION", "LOAD", LIBRARY]])
    importer = beside.quorate(*live)
    importer.wait_says("following")
    send(source, ["GEOSEARCHSTORE inside places BYPOLYGON 3 0 0 3 0 0 3", "RENAME inside renamed", "SET later 1"])
    assert importer.process.wait(60) == 1 and 'GEOSEARCHSTORE BYPOLYGON, such as key "inside"' in importer.log()
    output = quorate(*live, "--skip-unsupported", "--cut-over", "--samples", 1)
    assert "resuming at offset" in output and "RENAME where it fails" in output and "corrected 1 keys" in output
    assert sorted(node.call("KEYS", "*")) == [b"later", b"places", b"renamed"]
    assert node.call("ZRANGE", "renamed", 0, -1) == [b"a"]


@pytest.mark.slow_elections
def test_an_import_needs_no_command_that_is_commonly_disabled(beside, make_cluster, tmp_path):
    disabled = "FLUSHALL FLUSHDB KEYS CONFIG DEBUG DEL EVAL SCRIPT PEXPIRE SWAPDB"
    cluster = make_cluster()
    config = written(tmp_path / "renames.conf", "".join(f'rename-command {name} ""\n' for name in disabled.split()).encode())
    node, source = cluster.add("--found", "--config", str(config), join=False), beside.redis("redis", "appendonly yes")
    node.wait_answers()
    live = ["import", f"redis://{addr(source)}", "--into", addr(node)]
    send(source, ["SET old 1"])
    importer = beside.quorate(*live)
    importer.wait_says("following")
    send(source, ["MULTI", "SET a 1", "FLUSHALL", "MSET b x c y d z", "SELECT 1", "SET e 1", "FLUSHDB", "EXEC"])
    send(source, ["DEL d", "PEXPIRE c 9000000", "BITOP DIFF f b c", "SWAPDB 2 3"])
    assert importer.process.wait(60) == 1 and "SWAPDB (see rename-command)" in importer.log()
    assert "compared 3 keys: 0 differences" in quorate(*live, "--skip-unsupported", "--cut-over")
    assert "verified 3 keys" in quorate("import", source.folder, "--into", addr(node), "--merge")


@pytest.mark.extended
def test_a_command_with_more_arguments_than_quorate_accepts_is_split(beside, node):
    source = beside.redis("redis")
    live = ["import", f"redis://{addr(source)}", "--into", addr(node)]
    beside.quorate(*live).wait_says("following")
    source.call("RPUSH", "long", *range(1_100_000))
    assert "resuming at offset" in quorate(*live, "--cut-over")
    assert node.call("LLEN", "long") == 1_100_000
