"""Seeded random writes for a Redis or Valkey source. A server refuses those that it lacks, so one generator serves all versions."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "compat"))

import newer_commands  # noqa: E402
from differential.driver import OTHERS, family, raw  # noqa: E402
from newer_commands import Command, Dice  # noqa: E402

# Not `scripts`, which write little, nor `dump`, whose payloads are damaged on purpose.
FAMILIES = [family(name) for name in ("bitmaps", "geo", "hashes", "lists", "sets", "sort", "sorted_sets", "streams")]
NEWER = [newer_commands.strings, newer_commands.hashes, newer_commands.sorted_sets, newer_commands.streams]
SETUP = [*OTHERS, *(command for module in FAMILIES for command in getattr(module, "SETUP", []))]
SCRIPT = "redis.call('INCR', KEYS[1]) redis.call('PEXPIRE', KEYS[1], ARGV[1]) return redis.call('SPOP', KEYS[2])"
# Milliseconds. The short ones end while the importer lags, and the last ones are too late to be postponed.
TTLS = [1, 2, 5, 10**7, 10**8, 10**9, 5 * 10**12, 6 * 10**12]


def keys(r: Dice) -> Command:
    """Commands on keys of any type, and on databases."""
    key, other = (r.key(r.choice("shlzxb"), 3) for _ in range(2))
    string, ttl = r.key("t", 4), r.choice(TTLS)
    rare = [["SWAPDB", 0, 1], ["FLUSHDB"], ["FLUSHALL", "ASYNC"], ["SCRIPT", "FLUSH"]]
    return r.choice([
        [r.choice(["DEL", "UNLINK", "PERSIST", "GETDEL"]), key],
        [r.choice(["RENAME", "RENAMENX"]), key, other],
        ["COPY", key, other, *r.maybe("DB", 1), *r.maybe("REPLACE")],
        ["MOVE", key, 1],
        ["PEXPIRE", r.choice([key, string]), ttl, *r.one("NX", "XX", "GT", "LT", chance=0.4)],
        ["SET", string, r.member(), *r.maybe("PX", ttl, chance=0.6), *r.one("NX", "XX", "GET", chance=0.3)],
        ["PSETEX", string, ttl, 1],
        ["GETEX", string, *r.choice([["PX", ttl], ["PERSIST"]])],
        [r.choice(["INCRBY", "INCRBYFLOAT", "APPEND", "GETSET", "SETNX", "DELIFEQ"]), string, 1],
        ["SETRANGE", string, r.randrange(9), "x"],
        [r.choice(["MSET", "MSETNX"]), string, 1, r.key("t", 4), 2],
        ["RESTORE", key, r.choice([0, ttl]), b"\x00\x01v\x06\x00\x07\xe5\xa6\x32\xec\x6d\xb6\x5d", "REPLACE"],
        ["EVAL", SCRIPT, 2, string, r.key("s"), ttl],
        ["BITOP", r.case(r.choice(["diff", "diff1", "andor", "one"])), *(r.key("b") for _ in range(r.randint(2, 5)))],
        [r.choice(["PFADD", "PFMERGE", "PFCOUNT"]), r.key("p", 3), r.key("p", 3)],
        ["PUBLISH", "channel", "message"],
        r.choice(rare) if r.random() < 0.1 else ["SCRIPT", "LOAD", SCRIPT],
    ])


def field_ttls(r: Dice) -> Command:
    """Short and long TTLs of fields, with the combinations of options that only one of Redis and Valkey accepts."""
    key, ttl, names = r.key("e", 2), r.choice(TTLS), r.sample("abcd", r.randint(1, 3))
    fields, pairs = ["FIELDS", len(names), *names], ["FIELDS", len(names), *(word for name in names for word in (name, r.choice([1, "px"])))]
    conditions = r.choice([[], ["NX"], ["XX"], ["GT"], ["LT"], ["XX", "GT"], ["XX", "LT"]])
    return r.choice([
        ["HSET", key, *pairs[2:]],
        ["HSETEX", key, *r.options(r.choice([["PX", ttl], ["KEEPTTL"], []]), r.one("FNX", "FXX", "NX", "XX", chance=0.3), pairs)],
        *[["HPEXPIRE", key, ttl, *r.options(conditions, fields)]] * 3,
        ["HGETEX", key, *r.options(r.choice([["PX", ttl], ["PERSIST"]]), fields)],
        [r.choice(["HPERSIST", "HGETDEL"]), key, *fields],
        [r.choice(["HINCRBY", "HINCRBYFLOAT", "HSETNX"]), key, names[0], 1],
    ])


def is_reproducible(words: list[bytes]) -> bool:
    """False for commands whose result a replica of the source need not reproduce either."""
    name, options = words[0].lower(), {word.lower() for word in words[1:]}
    if name == b"sort":
        # The order of equal weights is undefined.
        return not {b"by", b"store"} <= options
    if name == b"hsetex":
        # If the key is missing, Valkey takes the first option as both key and option, and replicates a write to another key.
        return b":" in words[1]
    if name == b"bitfield":
        # Redis can create or extend the key without replicating the command.
        return b"fail" not in options
    if name.startswith(b"geo"):
        # So is the choice among equal distances, and the last digit of a distance.
        return not (b"storedist" in options or b"count" in options)
    return True


def commands(r: Dice, count: int) -> list[list[bytes]]:
    """`count` commands, some of them in transactions."""
    # A server accepts some malformed commands, and replicates them as they are.
    damaged = [lambda r, make=make: r.damaged(make(r)) for make in (*NEWER, field_ttls, field_ttls)]
    makers = [*(module.command for module in FAMILIES), keys, keys, *damaged]
    found = [raw(command) for command in newer_commands.new_streams(r)] if r.random() < 0.3 else []
    while len(found) < count:
        some = [words for words in (raw(r.choice(makers)(r)) for _ in range(r.randint(1, 6))) if is_reproducible(words)]
        found += [[b"MULTI"], *some, [b"EXEC"]] if r.random() < 0.1 else some
    return found
