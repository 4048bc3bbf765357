"""Makes the data folders of a released version that tests/upgrade/test_released_folders.py opens.

    make golden                                     # builds the released program first, which takes minutes
    QUORATE_RELEASED=/path/to/that/quorate .venv/bin/python tests/golden/make.py 9da9938

It writes tests/golden/VERSION/NAME.tar.xz, with the folders of all nodes and a file `facts.json`: the digests that the nodes
had at an entry, and all that a client could see. What is there stays as it is: a folder that the next version cannot open is a
fault of that version. A newly released version gets folders of its own.
"""

import contextlib
import json
import lzma
import os
import sys
import tarfile
import tempfile
import time
from hashlib import sha1
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))

from support.cluster import Cluster, eventually  # noqa: E402
from support.variety import contents, send, text  # noqa: E402

# Members know each other by these addresses: on this machine, and where no other test listens.
HOSTS = [f"127.57.0.{n}" for n in (1, 2, 3)]
PORT = 7090
COMMANDS = 60  # of each family
SETTINGS = ["segment-size=1mb"]
DISTANT = 4_000_000_000_000  # milliseconds: in the year 2096

LIBRARY = """#!lua name=shop
redis.register_function('sell', function(keys, args) return redis.call('DECRBY', keys[1], args[1]) end)
redis.register_function{function_name='stock', callback=function(keys) return redis.call('GET', keys[1]) end, flags={'no-writes'}}
"""
SCRIPT = "redis.call('RPUSH', KEYS[1], unpack(ARGV)) return redis.call('LLEN', KEYS[1])"

STATE = [
    ["SET", "string", "text"], ["SET", "number", "-12"], ["SET", "bytes", bytes(range(256))], ["SET", "long", "abc" * 20_000],
    ["APPEND", "long", "the end"], ["INCRBYFLOAT", "float", "3.0e-2"], ["SETRANGE", "range", 100, "x"], ["SETBIT", "bits", 999, 1],
    ["PFADD", "hll", *range(500)], ["GEOADD", "geo", 13.361389, 38.115556, "Palermo", 15.087269, 37.502669, "Catania"],
    ["RPUSH", "list", *range(50)], ["RPUSH", "long list", *(f"element {n}" for n in range(700))], ["SADD", "integers", *range(40)],
    ["SADD", "set", *(f"member {n}" for n in range(400))], ["HSET", "hash", "field", "value", "other", 1],
    ["HSET", "long hash", *(f"{word} {n}" for n in range(400) for word in ("f", "v"))], ["ZADD", "zset", 1, "a", "-inf", "b", 0.1, "c"],
    ["ZADD", "long zset", *(part for n in range(400) for part in (n / 7, f"m{n}"))],
    ["XADD", "stream", "1-1", "f", "v"], ["XADD", "stream", "2-0", "f", "w", "g", "x"], ["XADD", "stream", "*", "f", "now"],
    ["XGROUP", "CREATE", "stream", "group", "0"], ["XGROUP", "CREATE", "stream", "new", "$"],
    ["XREADGROUP", "GROUP", "group", "consumer", "COUNT", 2, "STREAMS", "stream", ">"], ["XACK", "stream", "group", "1-1"],
    ["XDEL", "stream", "1-1"], ["XADD", "trimmed", "MAXLEN", 1, "*", "f", "v"],
    ["SET", "gone soon", "x", "PX", 50], ["SET", "for an hour", "x", "EX", 3600], ["SET", "for long", "x", "PXAT", DISTANT],
    ["HSET", "hash for long", "f", "v"], ["PEXPIREAT", "hash for long", DISTANT],
    ["MULTI"], ["INCR", "counter"], ["INCR", "string"], ["GET", "counter"], ["EXEC"], ["MSET", "{a}1", 1, "{a}2", 2], ["RENAME", "{a}1", "{a}3"],
    ["COPY", "list", "copy", "DB", 5], ["MOVE", "number", 5], ["SWAPDB", 6, 5],
    ["EVAL", SCRIPT, 1, "by script", "a", "b"], ["SCRIPT", "LOAD", "return 7"], ["FUNCTION", "LOAD", LIBRARY], ["FCALL", "sell", 1, "stock", 3],
    ["ACL", "SETUSER", "reader", "on", ">secret", "~list*", "%R~set", "&news.*", "+@read", "-keys"],
    ["ACL", "SETUSER", "nobody", "off", "nopass", "(~x +get)"], ["ACL", "SETUSER", "deleted"], ["ACL", "DELUSER", "deleted"],
    ["CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "hash-max-listpack-entries", "100"],
    ["no-such-command"], ["GET"], ["LPUSH", "string", "x"],
]  # fmt: skip
WAITING = [
    ["BLPOP", "nobody pushes", "nor here", 0], ["BZPOPMIN", "nobody adds", 0], ["BLMOVE", "nobody pushes", "list", "LEFT", "RIGHT", 0],
    ["XREAD", "BLOCK", 0, "STREAMS", "stream", "$"], ["XREADGROUP", "GROUP", "new", "c", "BLOCK", 0, "STREAMS", "stream", ">"],
]  # fmt: skip
# What is not in keys.
QUESTIONS = [
    ["ACL", "LIST"], ["FUNCTION", "LIST", "WITHCODE"], ["SCRIPT", "EXISTS", sha1(b"return 7").hexdigest()],
    ["XPENDING", "stream", "group"], ["XPENDING", "stream", "new"], ["CONFIG", "GET", "maxmemory-policy"], ["CONFIG", "GET", "appendfsync"],
]  # fmt: skip


def look(node):
    """All that a client can see, as JSON holds it."""
    # Name, consumers, pending, last delivered: what else there is may be reckoned better one day.
    groups = [text(group[:8]) for group in node.call("XINFO", "GROUPS", "stream")]
    return {"keys": contents(node), "groups": groups, "answers": [text(node.call(*question)) for question in QUESTIONS]}


def make(name, nodes, mode, stop, target):
    """Fills a cluster of so many nodes, and packs it."""
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as waiting, Cluster(folder, [*SETTINGS, f"appendfsync={mode}"]) as cluster:
        cluster.program, cluster.ports = os.environ["QUORATE_RELEASED"], iter([PORT] * nodes)
        for host in HOSTS[:nodes]:
            cluster.add(host=host)
            cluster.nodes[-1].wait_answers()
        cluster.wait_voters(nodes)
        first, last = cluster.nodes[0], cluster.nodes[-1]
        with first.connect() as connection:
            connection.pipeline(STATE)
        send(last, 1, f"{name} 1", COMMANDS)
        for node in cluster.nodes:
            node.call("SAVE")
        send(first, 2, f"{name} 2", COMMANDS)
        for command, node in zip(WAITING, cluster.nodes * len(WAITING)):
            waiting.enter_context(node.connect()).send(*command)
        with last.connect() as connection:
            connection.pipeline([["SET", "after the snapshot", 1], ["LPUSH", "served", "x"], ["SPOP", "set", 3]])
        time.sleep(1)  # what expires has expired, and who waits is in the log
        facts = look(first)
        cluster.assert_digests_equal()
        facts["digest"], facts["full digest"] = eventually(lambda: digests(first), "no entry between two digests")
        for node in cluster.nodes:
            stop(node)
        pack(Path(folder), facts, target / f"{name}.tar.xz")


def digests(node):
    """Both at one entry."""
    (index, digest), (there, full) = node.digest(), node.full_digest()
    return [[index, digest], full] if index == there else None


def pack(folder, facts, path):
    (folder / "facts.json").write_text(json.dumps(facts))
    path.parent.mkdir(parents=True, exist_ok=True)
    left_out = ("LOCK", ".txt")
    # One dictionary for all nodes, whose logs are nearly the same.
    with lzma.open(path, "w", preset=9 | lzma.PRESET_EXTREME) as packed, tarfile.open(fileobj=packed, mode="w") as tar:
        for file in sorted(folder.rglob("*")):
            if file.is_file() and not file.name.endswith(left_out):
                tar.add(file, file.relative_to(folder))
    print(f"{path}: {path.stat().st_size} bytes")


def main():
    target = HERE / sys.argv[1]
    for nodes, count in (("one", 1), ("three", 3)):
        for mode, stop in (("always", lambda node: node.kill()), ("everysec", lambda node: node.terminate())):
            make(f"{nodes}-{mode}", count, mode, stop, target)


if __name__ == "__main__":
    main()
