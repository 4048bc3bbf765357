"""Valid commands of extreme sizes neither end a node that has a memory limit, nor keep it from starting again (R217)."""

import itertools
import random
import re
import shlex
import time
from pathlib import Path

import pytest
from lines import MIB, commands, generate
from support.cluster import eventually
from support.fatal_requests import limit_memory
from support.resp_client import encode

HOST_MIB = 1024
# Only for the safety of the machine. It also counts the address space that the allocator has reserved.
DATA_LIMIT_MIB = 6 * HOST_MIB
LONG_SECONDS = 600
REQUESTS_PER_START = 300
SETTINGS = ["shards=1", "cores=1", "write-timeout=600000", "request-steps-max=300000000", "script-steps-max=20000000", "segment-size=4mb"]
SETTINGS += ["snapshot-log-size=16mb", "log-keep-size=4mb", f"host-memory={HOST_MIB}mb"]

NUMBERS = [1000, 10**5, 10**6, 2**24, 10**8, 2**29 - 2, 2**30, 2**32 - 1, -1000, -(2**24)]
# By the group of the commands that use them: the number of calls that make a large value, and their arguments in Lua.
VALUES = {
    "string": (1, "'SETRANGE', KEYS[1], 4e7, 'x'"),
    "bitmap": (1, "'SETBIT', KEYS[1], 3e8, 1"),
    "list": (30_000, "'RPUSH', KEYS[1], i % 2 == 0 and 1 or string.rep(i, 50)"),
    "set": (30_000, "'SADD', KEYS[1], string.rep(i, 20)"),
    "hash": (300, "'HSET', KEYS[1], i, string.rep('x', 50000)"),
    "sorted-set": (30_000, "'ZADD', KEYS[1], i, string.rep(i, 20)"),
    "geo": (30_000, "'GEOADD', KEYS[1], i % 200 / 100, i / 20000, i"),
    "hyperloglog": (5000, "'PFADD', KEYS[1], i"),
    "stream": (10_000, "'XADD', KEYS[1], '*', 'f', string.rep(i, 200)"),
    "json": (1, """'JSON.SET', KEYS[1], '$', string.rep('{"n":1,"a":[', 60) .. string.rep('"x",', 1e5) .. '1' .. string.rep(']}', 60)"""),
    "bf": (1, "'BF.RESERVE', KEYS[1], 0.01, 1, 'EXPANSION', 32768"),
    "cf": (1, "'CF.RESERVE', KEYS[1], 4096, 'EXPANSION', 32768"),
    "queue": (10_000, "'QADD', KEYS[1], string.rep(i, 50)"),
}
# Each `@` is a key of that group, and each `#` becomes a number that differs in each repetition.
AMPLIFIERS = [
    ["SORT", "@list", "BY", "nosort", "GET", "string*", "STORE", "new#"],
    ["SORT", "@list", "BY", "string*", "ALPHA", "LIMIT", 0, 1],
    ["COPY", "@hash", "new#"],
    ["COPY", "@stream", "new#"],
    ["BITOP", "NOT", "new#", "@bitmap"],
    ["JSON.GET", "@json", "INDENT", " " * 64, "$..a"],
    ["JSON.SET", "@json", "$..a[*]", '"' + "x" * 500 + '"'],
    ["JSON.RESP", "@json", "$..a"],
    ["XGROUP", "CREATE", "@stream", "g#", 0],
    ["XREADGROUP", "GROUP", "g#", "c", "STREAMS", "@stream", ">"],
    ["HRANDFIELD", "@hash", -(2**24), "WITHVALUES"],
    ["SET", "new#", "x" * MIB],
    ["APPEND", "new", "x" * MIB],
]
LOOP = "local a = {} for i = 1, 1e9 do for j, w in ipairs(ARGV) do a[j] = #w < 99 and w:gsub('#', i) or w end redis.pcall(unpack(a)) end"
HOARD = "local t = {} for i = 1, 1e9 do t[i] = {redis.pcall(unpack(ARGV)), string.rep('x', 1e5) .. i} end"


def key_of(group, rng):
    group = group if group in VALUES else rng.choice(list(VALUES))
    return f"{group}{rng.choice([1, 2])}"


def extreme_line(table, rng):
    """A line whose numbers, lengths or number of keys are large."""
    if rng.random() < 0.25:
        return [key_of(word[1:], rng) if str(word).startswith("@") else word for word in rng.choice(AMPLIFIERS)]
    command = rng.choice(table)
    group = "queue" if command.name.startswith("q") else command.group
    line = generate(command, rng)
    keys = [at for at, word in enumerate(line) if word == "@"]
    for at, word in enumerate(line[1:], 1):
        if word == "@":
            line[at] = "new#" if at == keys[0] and "write" in command.flags and rng.random() < 0.5 else key_of(group, rng)
        elif isinstance(word, int) and at + 1 not in keys and rng.random() < 0.6:
            line[at] = rng.choice(NUMBERS)
        elif word in ("a", "b") and rng.random() < 0.1:
            line[at] = "x" * MIB
    # Repeat the last key, and correct the number of keys before it.
    if len(keys) > 1 and rng.random() < 0.3:
        more = rng.choice([100, 5000])
        line[keys[-1] : keys[-1]] = [line[keys[-1]]] * more
        for at in keys[:2]:
            line[at - 1] += more if isinstance(line[at - 1], int) else ""
    return line


def request(table, rng):
    """The commands of one request: a line alone, or repeated in a pipeline, a transaction, a script or jobs."""
    line = extreme_line(table, rng)
    size = sum(len(str(word)) + 8 for word in line)
    count = min(rng.choice([3, 30, 300]), 1 + 32 * MIB // size)
    repeated = [[str(word).replace("#", str(n)) for word in line] for n in range(count)]
    return rng.choice(
        [
            repeated[:1],
            repeated[:30],
            [["MULTI"], *repeated, ["INCR", "transactions"], ["EXEC"]],
            [["EVAL", rng.choice([LOOP, LOOP, HOARD]), 0, *line]],
            [["QSET", "jobs", "TRIES", 1], *(["QADD", "jobs", shlex.join(words), "CALL"] for words in repeated[:30])],
        ]
    )


def send_and_drain(node, lines):
    """Sends commands, and reads their replies without parsing them. A node may close a connection whose replies are too large."""
    end = b"the end of all replies"
    with node.open_socket(timeout=600) as sock:
        try:
            sock.sendall(b"".join(encode(*line) for line in [*lines, ["RESET"], ["ECHO", end]]))
            tail = b""
            while end not in tail and (data := sock.recv(MIB)):
                tail = tail[-len(end) :] + data[-100:]
        except ConnectionError:
            pass


def peak_mib(node):
    """The largest resident size of the process so far. A container of that size would have ended it."""
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())[1]) // 1024


def fill(node, is_captured):
    with node.connect(timeout=600) as c:
        c.call("FLUSHALL", "SYNC")
        eventually(lambda: c.call("SET", "transactions", 0), "the memory is free again", timeout=120)
        for group, (count, call) in VALUES.items():
            c.pipeline([("EVAL", f"for i = 1, {count} do redis.call({call}) end", 1, f"{group}{n}") for n in (1, 2)])
        if is_captured:
            c.pipeline([("XCFGSET", "changes", "CAPTURE", "*", "VALUES")])


@pytest.mark.extended
@pytest.mark.parametrize("maxmemory", ["0", "384mb"])
def test_a_node_survives_extreme_requests_and_starts_again(make_cluster, tmp_path, long, figures, maxmemory):
    cluster = make_cluster([*SETTINGS, f"maxmemory={maxmemory}"])
    limit_memory(cluster, tmp_path, DATA_LIMIT_MIB)
    node = cluster.start(1).nodes[0]
    waits = ("migrate", "watch", "qwait", "getlease", "lock", "xsub")
    table = [c for c in commands(node) if c.has_keys and "blocking" not in c.flags and c.name not in waits]

    end = time.monotonic() + (LONG_SECONDS if long else 0)
    for seed in itertools.count():
        rng = random.Random(seed)
        for n in range(REQUESTS_PER_START):
            if n % 30 == 0:
                fill(node, is_captured=n % 90 == 60)
            lines = request(table, rng)
            send_and_drain(node, lines)
            summary = [[str(word)[:40] for word in line[:12]] for line in lines[:2]]
            place = f"seed {seed}, request {n}: {len(lines)} lines like {summary}"
            assert node.alive and node.ask("PING", timeout=600), place
            assert peak_mib(node) < HOST_MIB, place

        node.kill()
        node.launch()
        eventually(lambda: not node.alive or node.call("DBSIZE", timeout=600) >= 0, "the node has replayed its log", timeout=1200)
        assert node.alive and peak_mib(node) < HOST_MIB, f"seed {seed}"
        if time.monotonic() > end:
            break
    figures(requests=(seed + 1) * REQUESTS_PER_START, starts=seed + 1)
