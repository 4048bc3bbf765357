"""Everything that Redis has added since 7.2 and Quorate has, with random arguments, beside a real Redis 8.8; and the key flags of all commands."""

import functools
import random

import pytest
from differential.driver import ROOT, Servers, describe
from newer_run import NewerRun, as_dict
from servers import LONG, Cluster, wait_for

STEPS = {"strings": 600, "hashes": 500, "sorted_sets": 100, "streams": 700, "scripts": 150, "clients": 20}
SEEDS = range(1, 21 if LONG else 3)
# Their replies depend on the machine. test_newer_core.py compares them.
MEASUREMENTS = b"HOTKEYS"


def start(name, port):
    program = ROOT / ".tools" / name / "bin" / "redis-server"
    if not program.exists():
        pytest.skip("tools/install-tools fetches newer servers where micromamba is installed")
    return Servers(port, program)


@pytest.fixture(scope="module")
def node():
    """One shard, also under QUORATE_SHARDS: the notifications of different shards have no order to compare."""
    cluster = Cluster(1, ["appendfsync=everysec", "shards=1"])
    yield cluster.nodes[0]
    cluster.stop()


@pytest.fixture(scope="module")
def servers(node):
    s = start("redis", node.port)
    yield s
    s.stop()


@functools.cache
def finished_run(servers, family, seed):
    run = NewerRun(servers, family, seed, protocol=2 + seed % 2)
    run.steps(STEPS[family])
    run.close()
    return run


@pytest.mark.extended_except("*-1")
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("family", STEPS)
def test_replies_notifications_and_state_are_those_of_redis(servers, family, seed):
    run = finished_run(servers, family, seed)
    assert not run.differences, "\n".join(describe(d) for d in run.differences[:5])
    assert len(run.succeeded) > STEPS[family] / 5


def grammar(server):
    """Each command as (name, None), and each of its options as (name, token)."""

    def tokens(arguments):
        for argument in map(as_dict, arguments):
            yield from [argument["token"].upper()] if "token" in argument else []
            yield from tokens(argument.get("arguments", []))

    def commands(docs):
        for name, doc in as_dict(docs).items():
            yield name.upper().encode(), as_dict(doc)
            yield from commands(as_dict(doc).get("subcommands", []))

    return {(name, token) for name, doc in commands(server.call("COMMAND", "DOCS").value) for token in [None, *tokens(doc.get("arguments", []))]}


@pytest.mark.extended
def test_no_newer_command_or_option_is_left_out(node, servers):
    older = start("redis72", node.port)
    try:
        known = grammar(older.connections(2)[0])
    finally:
        older.stop()
    theirs, ours = servers.connections(2)
    have = {name.upper() for name in ours.call("COMMAND", "LIST").value}
    wanted = {(name, token) for name, token in grammar(theirs) - known if name in have and not name.startswith(MEASUREMENTS)}
    assert {(b"INCREX", b"SATURATE"), (b"XADD", b"IDMPAUTO"), (b"HSCAN", b"NOVALUES")} <= wanted
    succeeded = [words for family in STEPS for seed in SEEDS for words in finished_run(servers, family, seed).succeeded]
    sent = {(name, token) for words in succeeded for name in (words[0], b"|".join(words[:2])) for token in [None, *words[1:]]}
    assert not wanted - sent


def key_specs(server):
    commands = [info for command in server.call("COMMAND").value for info in [command, *command[9]]]
    return {info[0]: [info[3:6], *({name: value for name, value in as_dict(spec).items() if name != "notes"} for spec in info[8])] for info in commands}


def test_key_specifications_are_those_of_redis(servers):
    theirs, ours = map(key_specs, servers.connections(2))
    common = theirs.keys() & ours.keys()
    assert len(common) > 350
    assert {name: ours[name] for name in common} == {name: theirs[name] for name in common}


def test_flags_of_the_keys_in_a_command_are_those_of_redis(servers):
    theirs, ours = servers.connections(2)
    with_keys = {name for name, (_, *specs) in key_specs(theirs).items() if specs} & key_specs(ours).keys()
    # Each command, with as many arguments as it needs and with more. `1` serves as a key, and as a number of keys.
    lines = [[*name.split(b"|"), *["1"] * count] for name in sorted(with_keys) for count in range(1, 9)]
    r = random.Random(1)
    words = "GET SET INCRBY OVERFLOW IFEQ IFNE IFDEQ IFDNE NX 1".split()
    lines += [[name, "k", *r.choices(words, k=r.randrange(6))] for name in ("SET", "DELEX", "BITFIELD") for _ in range(100)]
    lines += [line.split(" ") for line in [
        "SORT a BY b GET c STORE d", "SORT_RO a BY b", "GEORADIUS a 1 1 1 m STORE b", "GEORADIUSBYMEMBER a m 1 m STOREDIST b", "MIGRATE h 1  0 0 KEYS a b",
        "XREAD COUNT 1 STREAMS a b 0 +", "XREADGROUP GROUP g c CLAIM 1 STREAMS a b > >", "MSETEX 2 a 1 b 2 NX",
    ]]
    compared = set()
    for line in lines:
        if line[0] == b"xcfgset" and len(line) < 4:
            continue  # Its arity differs.
        expected = theirs.call("COMMAND", "GETKEYSANDFLAGS", *line)
        if not expected.is_error or line[0] in (b"spublish", b"ssubscribe", b"sunsubscribe"):
            assert ours.call("COMMAND", "GETKEYSANDFLAGS", *line).raw == expected.raw, line
            compared.add(line[0])
    assert len(compared) > 180


def test_info_counts_fields_that_expire(servers):
    def field(server, name):
        return dict(line.split(":", 1) for line in server.call("INFO").text.splitlines() if ":" in line)[name]

    for server in servers.connections(2):
        server.call("FLUSHALL")
        server.call("CONFIG", "RESETSTAT")
        server.call("HSET", "plain", "a", 1)
        server.call("HSETEX", "stays", "EX", 9000, "FIELDS", 2, "a", 1, "b", 1)
        server.call("HSETEX", "goes", "PX", 20, "FIELDS", 3, "a", 1, "b", 1, "c", 1)
        wait_for("three expired fields", lambda: field(server, "expired_subkeys") == "3")
        assert field(server, "db0") == "keys=2,expires=0,avg_ttl=0,subexpiry=1"
