"""Random commands against real servers. Their replication streams and their AOFs must give the same keys in Quorate, and the
replication stream of a node must give the same keys in them.

QUORATE_IMPORT_SOURCES adds servers to the extended test: installation prefixes, such as `/opt/redis62,/opt/valkey8`. That of Redis 6.2
must end in `redis62`.
"""

import contextlib
import os
import signal
import subprocess
import time

import pytest
from replicated_commands import SETUP, Dice, commands
from support.cluster import binary, eventually
from support.resp_client import encode
from support.transfer import Beside, addr, contents, quorate, send

pytestmark = pytest.mark.slow_elections
MORE_SOURCES = [name for name in os.environ.get("QUORATE_IMPORT_SOURCES", "").split(",") if name]


def stable_contents(server, has_field_ttls):
    """The sign of a zero score depends on the encoding, and a HyperLogLog caches its count."""
    found = contents(server, has_field_ttls)
    return {key: (value[:8] + value[16:] if isinstance(value, bytes) and value[:4] == b"HYLL" else value, ttl) for key, (value, ttl) in found.items()}


def differing_keys(server, node):
    done = subprocess.run([binary(), "compare", addr(server), addr(node), "--rate", "0"], capture_output=True, text=True, timeout=120)
    assert "compared" in done.stdout, done.stderr
    return {line.rpartition('": ')[0] for line in done.stdout.splitlines() if line.startswith("db ")}


def run(make_cluster, tmp_path, kind, shards, seed, rounds):
    node, r = make_cluster([f"shards={shards}"]).start(1).nodes[0], Dice(seed)
    eventually(lambda: shards == 1 or node.info("replication")["quorate_shards"] == str(shards), "the shards exist")
    with contextlib.closing(Beside(tmp_path)) as beside:
        source = beside.redis(kind, "appendonly yes", "appendfsync no", "auto-aof-rewrite-percentage 0", "hz 100")
        has_field_ttls, has_exact_ttls = (source.call("COMMAND", "INFO", name) != [None] for name in ("HPEXPIRETIME", "PEXPIRETIME"))
        live = ["import", f"redis://{addr(source)}", "--into", addr(node)]
        send(source, SETUP)
        # A replica of the same version differs from its primary after some commands. Each key must match one of the two.
        replica = beside.redis(kind).follow(source)
        importer = beside.quorate(*live)
        importer.wait_says("copied")
        with source.connect() as client:
            for number in range(rounds):
                importer.process.send_signal(signal.SIGSTOP)
                for _ in range(4):
                    client.sock.sendall(b"".join(encode(*words) for words in [*commands(r, 100), ["ECHO", "the end"]]))
                    while client.receive() != b"the end":  # Redis 8.8 answers some invalid commands twice
                        pass
                    time.sleep(0.002)  # short TTLs end between the commands
                importer.process.send_signal(signal.SIGCONT)
                client.call("SET", "round", number)
                eventually(lambda: node.call("GET", "round") == b"%d" % number or importer.process.poll() is not None, "the round has arrived", 120)
                assert importer.process.poll() is None, importer.log()
                assert client.call("WAIT", 2, 60_000) == 2
                if differing := differing_keys(source, node):
                    assert not differing & differing_keys(replica, node), f"round {number}"
                if number == rounds // 2:
                    client.call("BGREWRITEAOF")
                    eventually(lambda: b"aof_rewrite_in_progress:0" in client.call("INFO", "persistence"), "the AOF is rewritten")
        assert "resuming at offset" in quorate(*live, "--cut-over", "--samples", 0)
        assert importer.log().count("starting a full sync") == 1
        if has_exact_ttls:
            ours, *theirs = (stable_contents(server, has_field_ttls) for server in (node, source, replica))
            for key in {*ours, *theirs[0]}:
                assert ours.get(key) in [found.get(key) for found in theirs], key

        node.call("FLUSHALL")
        quorate("import", source.folder if has_exact_ttls else source.folder / "appendonly.aof", "--into", addr(node))
        if differing := differing_keys(source, node):
            source.call("DEBUG", "LOADAOF")
            assert not differing & differing_keys(source, node)


@pytest.mark.extended_except("redis-1")
@pytest.mark.parametrize(("kind", "shards"), [("redis", 1), ("valkey", 4)])
def test_random_commands_are_imported(make_cluster, tmp_path, kind, shards):
    run(make_cluster, tmp_path, kind, shards, seed=1, rounds=6)


@pytest.mark.extended
@pytest.mark.parametrize(("shards", "seed"), [(1, 2), (4, 3)])
@pytest.mark.parametrize("kind", ["system", "redis72", "redis", "valkey", *MORE_SOURCES])
def test_many_random_commands_are_imported(make_cluster, tmp_path, kind, shards, seed):
    run(make_cluster, tmp_path, kind, shards, seed, rounds=60)


@pytest.mark.parametrize(("shards", "count"), [(1, 1500), pytest.param(4, 15_000, marks=pytest.mark.extended)])
def test_random_commands_reach_replicas_of_a_node(make_cluster, tmp_path, shards, count):
    node, r = make_cluster([f"shards={shards}"]).start(1).nodes[0], Dice(4)
    eventually(lambda: shards == 1 or node.info("replication")["quorate_shards"] == str(shards), "the shards exist")
    with contextlib.closing(Beside(tmp_path)) as beside, node.connect(120) as client:
        # Redis 7.2 has no TTLs of fields, so it is not compared. It exits if a command fails.
        oldest, *newer = (beside.redis(kind, "propagation-error-behavior panic").follow(node) for kind in ("redis72", "redis", "valkey"))
        client.pipeline(SETUP)
        for number in range(count // 500):
            client.pipeline([*commands(r, 500), ["SET", "round", number]])
            for replica in (oldest, *newer):
                eventually(lambda: replica.call("GET", "round") == b"%d" % number, "the round has arrived", 60)
            assert [differing_keys(replica, node) for replica in newer] == [set(), set()], f"round {number}"
        assert node.log().count("starting a full sync of a Redis replica") == 3
