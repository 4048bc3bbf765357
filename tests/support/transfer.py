"""For tests of coming from Redis and going back: real servers, random data, a busy application, and the tools as processes."""

import contextlib
import random
import subprocess
import threading
import time

import pytest

from support.cluster import REPOSITORY, binary, eventually, free_ports
from support.resp_client import Connection, ErrorReply

LIBRARY = "#!lua name=lib\nredis.register_function('answer', function() return 42 end)"
# Those of tools/install-tools, by their folders. "system" is the one on the PATH.
WITH_FIELD_DEADLINES = ("redis", "valkey")


def addr(server):
    return "{}:{}".format(*server.address)


def quorate(*words, ends_with=0):
    done = subprocess.run([binary(), *map(str, words)], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=300, check=False)
    assert done.returncode == ends_with, done.stdout
    return done.stdout


class Process:
    """One that runs beside the test."""

    def __init__(self, folder, argv):
        self.folder, self.argv = folder, [str(word) for word in argv]
        self.start()

    def start(self):
        with open(self.folder / "log", "ab") as log:
            self.process = subprocess.Popen(self.argv, cwd=self.folder, stdout=log, stderr=log)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def log(self):
        return (self.folder / "log").read_text(errors="replace")

    def wait_says(self, text, times=1):
        eventually(lambda: self.log().count(text) >= times or self.process.poll() is not None, f"it says {text!r}", 60)
        assert self.log().count(text) >= times, self.log()


class Redis(Process):
    def __init__(self, folder, kind, lines):
        program = "redis-server" if kind == "system" else REPOSITORY / ".tools" / kind / "bin" / "redis-server"
        if kind != "system" and not program.exists():
            pytest.skip(f"{program} is not installed: tools/install-tools does that where there is micromamba")
        self.address = ("127.0.0.1", next(free_ports()))
        is_sentinel = any(line.startswith("sentinel") for line in lines)
        usual = [] if is_sentinel else ['save ""', "repl-diskless-sync-delay 0", "repl-backlog-size 64mb", "enable-debug-command local"]
        if kind.endswith("redis62"):
            usual.remove("enable-debug-command local")
        (folder / "conf").write_text("\n".join([f"port {self.address[1]}", "bind 127.0.0.1", *usual, *lines]))
        super().__init__(folder, [program, folder / "conf", *(["--sentinel"] if is_sentinel else [])])

    def start(self):
        super().start()
        eventually(lambda: self.call("PING"), "Redis answers")

    def connect(self, timeout=60):
        return Connection(self.address, timeout)

    def call(self, *words):
        with self.connect() as connection:
            return connection.call(*words)

    def save(self):
        self.call("SAVE")
        return self.folder / "dump.rdb"

    def follow(self, primary):
        self.call("REPLICAOF", *primary.address)
        eventually(lambda: b"master_link_status:up" in self.call("INFO", "replication"), "the replica has its copy", 60)
        return self


class Beside:
    """Starts processes, and ends them."""

    def __init__(self, folder):
        self.folder, self.all = folder, []

    def start(self, kind, *args):
        folder = self.folder / f"beside{len(self.all)}"
        folder.mkdir()
        self.all.append(kind(folder, *args))
        return self.all[-1]

    def redis(self, kind="system", *lines):
        return self.start(Redis, kind, lines)

    def quorate(self, *words):
        return self.start(Process, [binary(), *words])

    def close(self):
        for one in self.all:
            one.kill()
            print(one.argv, one.log()[-3000:], sep="\n")


def send(server, commands):
    with server.connect(60) as connection:
        replies = connection.pipeline([line.split() if isinstance(line, str) else line for line in commands])
    assert not [reply for reply in replies if isinstance(reply, ErrorReply)]
    return replies


def fill(server, seed, field_deadlines=False):
    """Every type, in sizes on both sides of the limits of their encodings."""
    r, commands = random.Random(seed), []
    makers = [lambda: r.randrange(-(2 ** r.choice([6, 14, 30, 62])), 1000), lambda: r.randbytes(r.randrange(20)), lambda: r.randbytes(2) * r.randrange(90)]
    for size in (1, 7, 140, 600):
        for n, word in enumerate(makers):
            name, words = b":%d:%d:\xff\r\n" % (size, n), [word() for _ in range(size)]
            scores = [r.choice([r.random(), r.randrange(9), "inf", "-inf", 1e300]) for _ in words]
            commands += [
                ["SELECT", r.choice([0, 0, 3, 15])],
                ["SET", word(), word()],
                ["SET", b"string" + name, r.randbytes(size * 100) if n else b"a" * size * 100],
                ["RPUSH", b"list" + name, *words, *[r.randbytes(9000)] * (n == 2)],
                ["SADD", b"set" + name, *words],
                ["PFADD", b"hll" + name, *words],
                ["HSET", b"hash" + name, *[part for field in words for part in (field, word())]],
                ["ZADD", b"zset" + name, *[part for pair in zip(scores, words, strict=True) for part in pair]],
                *[["XADD", b"stream" + name, f"{at + 1}-1", "f", value] for at, value in enumerate(words[:150])],
                ["XGROUP", "CREATE", b"stream" + name, "g", 0],
                ["XREADGROUP", "GROUP", "g", "me", "COUNT", 5, "STREAMS", b"stream" + name, ">"],
                ["XDEL", b"stream" + name, "1-1"],
                *[["EXPIRE", kind + name, r.randrange(10**4, 10**10)] for kind in r.sample([b"string", b"list", b"hash", b"stream"], 2)],
                *[["HEXPIRE", b"hash" + name, 10**5, "FIELDS", 1, words[0]]] * field_deadlines,
            ]
    send(server, [*commands, ["FUNCTION", "LOAD", LIBRARY]])


def contents(server, field_deadlines=False):
    """All keys, read without `quorate compare` and without DUMP."""
    with server.connect(60) as c:

        def of_hash(key):
            flat = c.call("HGETALL", key)
            deadlines = c.call("HPEXPIRETIME", key, "FIELDS", len(flat) // 2, *flat[::2]) if field_deadlines else flat[::2]
            return sorted(zip(flat[::2], flat[1::2], deadlines, strict=True))

        def of_stream(key):
            groups = [(g[1], g[7], [p[:2] + p[3:] for p in c.call("XPENDING", key, g[1], "-", "+", 10**6)]) for g in c.call("XINFO", "GROUPS", key)]
            return c.call("XRANGE", key, "-", "+"), groups

        read = {
            "string": lambda key: c.call("GET", key),
            "list": lambda key: c.call("LRANGE", key, 0, -1),
            "set": lambda key: sorted(c.call("SMEMBERS", key)),
            "zset": lambda key: [float(word) if at % 2 else word for at, word in enumerate(c.call("ZRANGE", key, 0, -1, "WITHSCORES"))],
            "hash": of_hash,
            "stream": of_stream,
        }
        found = {}
        for db in range(16):
            c.call("SELECT", db)
            found |= {(db, key): (read[c.call("TYPE", key)](key), c.call("PEXPIRETIME", key)) for key in c.call("KEYS", "*")}
        return found


class Application(threading.Thread):
    """Writes at a rate, with expiry, scripts, streams, blocking pops and MULTI. Most of it shows if it is done twice, or not at all."""

    SCRIPT = "redis.call('INCRBY',KEYS[1],redis.call('TIME')[2]);redis.call('RPUSH','picked',redis.call('SPOP',KEYS[2])or'')"

    def __init__(self, server, rate, field_deadlines=False):
        super().__init__(daemon=True)
        self.server, self.rate, self.field_deadlines = server, rate, field_deadlines
        self.random, self.sent, self.ends, self.began = random.Random(1), 0, False, time.monotonic()
        send(server, ["XGROUP CREATE events g 0 MKSTREAM"])

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.ends = True
        self.join()
        time.sleep(0.1)  # what is short-lived is gone

    def go_on(self, seconds):
        goal = self.sent + self.rate * seconds
        eventually(lambda: self.sent >= goal, "the application writes", 60 + seconds)

    def commands(self):
        k, n = self.random.randrange(10), self.sent
        text = f"""INCR count{k}|SET brief{k} {n} PX 30|MULTI|SET kept{k} 1 PX 20|PERSIST kept{k}|DECRBY from{k} 3|INCRBY to{k} 3|EXEC
            SETEX session{k} 9000 {n}|EXPIRE count{k} 9000 NX|SADD pool{k} {n} x{n}|EVAL {self.SCRIPT} 2 time{k} pool{k}
            XADD events MAXLEN ~ 150 LIMIT 500 * n {n}|XREADGROUP GROUP g c{k} STREAMS events >|XAUTOCLAIM events g boss 0 0 COUNT 1
            RPUSH jobs a{n} b{n}|BLMOVE jobs done LEFT RIGHT 1|ZADD due {n} a{n} {k} b{n}|BZPOPMIN due 1|HINCRBYFLOAT sums f{k} 0.5
            SELECT 2|APPEND log{k} {n}|SELECT 0|LPUSH awaited {n}|SET temp {n}|RENAME temp renamed{k}"""
        if self.field_deadlines:
            text += f"|HSETEX sums PX 20 FIELDS 1 brief{k} 1|HEXPIRE sums 9000 FIELDS 1 f{k}|MSETEX 2 ex {n} px {n} EX 9000"
        return [line.split() for line in text.replace("\n", "|").split("|")]

    def run(self):
        while not self.ends:
            try:
                with self.server.connect() as connection, self.server.connect() as worker:
                    while not self.ends:
                        worker.send("BRPOP", "awaited", 1)
                        commands = self.commands()
                        connection.pipeline(commands)
                        worker.receive()
                        self.sent += len(commands) - 3  # without MULTI, EXEC and SELECT; with BRPOP
                        time.sleep(max(0, self.began + self.sent / self.rate - time.monotonic()))
            except OSError:
                time.sleep(0.02)


@pytest.fixture
def beside(tmp_path):
    with contextlib.closing(Beside(tmp_path)) as processes:
        yield processes


def arrives(source, target):
    """Waits until what was written so far is there, in all shards."""
    keys, mark = [f"mark{n}" for n in range(16)], str(time.time()).encode()
    eventually(lambda: source.call("MSET", *[word for key in keys for word in (key, mark)]), "the source takes writes")
    eventually(lambda: target.call("MGET", *keys) == [mark] * len(keys), "all has arrived", 120)
