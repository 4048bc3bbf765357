"""Libraries that send a command again when a connection breaks: through the wrappers, each write counts once."""

import asyncio
import contextlib
import json
import shutil
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import NoBackoff
from redis.retry import Retry
from support.cluster import REPOSITORY, eventually
from support.resp_client import ErrorReply

sys.path.insert(0, str(REPOSITORY / "clients" / "python"))
import quorate.asyncio  # noqa: E402

QUEUED = b"+QUEUED\r\n"


class LosesAnswers:
    """A way to a node on which every third answer that begins so is lost, and the connection with it. `after` may precede the answer."""

    def __init__(self, port, begin=b":", after=()):
        self.target, self.answers, self.lost = port, 0, 0
        self.begin = tuple(before + begin for before in (b"", *after))
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            try:
                client, _ = self.listener.accept()
            except OSError:
                return
            node = socket.create_connection(("127.0.0.1", self.target))
            threading.Thread(target=self.pass_on, args=(client, node, False), daemon=True).start()
            threading.Thread(target=self.pass_on, args=(node, client, True), daemon=True).start()

    def pass_on(self, source, target, is_answer):
        try:
            while data := source.recv(1 << 20):
                self.answers += is_answer and data.startswith(self.begin)
                if is_answer and data.startswith(self.begin) and self.answers % 3 == 0:
                    self.lost += 1
                    break
                target.sendall(data)
        except OSError:
            pass
        for end in (source, target):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


def test_redis_py_counts_once(cluster):
    way = LosesAnswers(cluster.nodes[0].port)
    with quorate.Redis(port=way.port, retry=Retry(NoBackoff(), 10)) as db:
        assert [db.incr("hits") for _ in range(50)] == list(range(1, 51))
        assert db.hset("user", mapping={"a": 1}) == 1 and db.get("hits") == b"50"
        count = db.register_script("return redis.call('INCR', KEYS[1])")
        assert [count(["calls"]) for _ in range(10)] == list(range(1, 11))
        # What is not known any more begins anew.
        db._sessions._open[0].token = 5
        assert db.incr("hits") == 51
    assert way.lost > 10
    way.listener.close()


@pytest.mark.parametrize("transaction", [False, True])
def test_the_pipelines_of_json_and_search_count_once(cluster, transaction):
    way = LosesAnswers(cluster.nodes[0].port, b"*2\r\n:" if transaction else b":", [b"+OK\r\n" + 2 * QUEUED, 2 * QUEUED, QUEUED])

    async def count_asynchronously():
        async with quorate.asyncio.Redis(port=way.port, retry=AsyncRetry(NoBackoff(), 10)) as db:
            return [await db.ft().pipeline(transaction).incr("async").execute() for _ in range(20)]

    expected = [[n] for n in range(1, 21)]
    with quorate.Redis(port=way.port, retry=Retry(NoBackoff(), 10)) as db:
        db.json().set("document", "$", [])
        assert [db.json().pipeline(transaction).arrappend("document", ".", 0).execute() for _ in range(20)] == expected
        assert [db.ft().pipeline(transaction).incr("hits").execute() for _ in range(20)] == expected
        assert db.json().pipeline(transaction).get("document").execute() == [[0] * 20]
    assert asyncio.run(count_asynchronously()) == expected and way.lost > 10
    way.listener.close()


def test_the_wrappers_drop_an_index_with_its_documents(cluster, tmp_path, node_packages):
    node = cluster.nodes[0]
    for name in ("python", "node"):
        node.call("FT.CREATE", name, "PREFIX", 1, name, "SCHEMA", "n", "NUMERIC")
        node.call("HSET", name, "n", 1)
    with quorate.Redis(port=node.port) as db:
        db.ft("python").dropindex(delete_documents=True)
    script = f"""import {{ Quorate }} from "{beside_ioredis(tmp_path, node_packages).as_uri()}";
        const db = await Quorate.open({{ port: {node.port} }});
        await db.call("FT.DROPINDEX", "node", "DD").finally(() => db.disconnect());"""
    subprocess.run(["node", "--input-type=module", "-e", script], check=True, timeout=120)
    assert (node.call("FT._LIST"), node.call("EXISTS", "python", "node")) == ([], 0)


def test_no_element_is_lost_on_its_way(cluster):
    way = LosesAnswers(cluster.nodes[0].port, b"*2\r\n")
    cluster.nodes[1].call("RPUSH", "work", *range(50))
    with quorate.Redis(port=way.port, retry=Retry(NoBackoff(), 10)) as db:
        assert [int(db.blpop("work", 5)[1]) for _ in range(50)] == list(range(50))
    assert way.lost > 10
    way.listener.close()


SCRIPT = """
import assert from "node:assert/strict";
import { Quorate } from "%s";
let asked = 0;
class Late extends Quorate {
    // Its first session is not known any more.
    call(...line) { return line[0] === "ONCE" && asked++ === 0 ? Promise.resolve(5) : super.call(...line); }
}
const db = await Late.open({ port: %d, retryStrategy: () => 1, maxRetriesPerRequest: 50 });
db.defineCommand("count", { numberOfKeys: 1, lua: "return redis.call('INCR', KEYS[1])" });
const seen = await Promise.all([1, 2, 3].map(() => db.incr("hits")));
for (let n = 0; n < 47; n++) seen.push(await db.call("INCR", "hits"));
for (let n = 1; n <= 10; n++) assert.equal(await db.count("calls"), n);
// Answers are those that ioredis gives for the command.
await db.zadd("board", 1, "ann", 2, Buffer.from("bob"));
assert.deepEqual(await db.zpopmin("board", 2), ["ann", "1", "bob", "2"]);
console.log(JSON.stringify(seen));
db.disconnect();
"""


def beside_ioredis(directory, node_packages):
    """Copies the JavaScript wrapper to a directory from which it can import ioredis."""
    (directory / "node_modules").symlink_to(node_packages.parent / "node_modules")
    return Path(shutil.copy(REPOSITORY / "clients" / "javascript" / "quorate.mjs", directory))


def test_ioredis_counts_once(cluster, tmp_path, node_packages):
    way = LosesAnswers(cluster.nodes[0].port)
    wrapper = beside_ioredis(tmp_path, node_packages)
    line = ["node", "--input-type=module", "-e", SCRIPT % (wrapper.as_uri(), way.port)]
    done = subprocess.run(line, capture_output=True, text=True, timeout=20)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == list(range(1, 51)) and way.lost > 10
    way.listener.close()


def test_a_lock_goes_to_whoever_waits_when_its_holder_is_gone(cluster):
    first, second = cluster.nodes[:2]
    token = first.call("LOCK", "job", 1500)
    got = []
    waiting = threading.Thread(target=lambda: got.append(second.call("LOCK", "job", 60_000, "BLOCK", 0)), daemon=True)
    waiting.start()
    eventually(lambda: got and got[0] > token, "the next one has it", timeout=10)
    with first.connect() as client:
        client.call("MULTI")
        client.call("SET", "result", "late")
        client.call("EXTEND", "job", token, 0)
        with pytest.raises(ErrorReply, match="NOCLAIM"):
            client.call("EXEC")
    assert second.call("EXISTS", "result") == 0


def test_one_of_many_asks_the_origin(cluster):
    asked = []

    def read(at):
        with cluster.nodes[at % 3].connect() as client:
            value, token, _ = client.call("GETLEASE", "page", 60_000, "BLOCK", 20_000)
            if value is None:
                asked.append(at)
                time.sleep(0.3)
                assert client.call("SET", "page", "new", "IFTOKEN", token) == "OK"

    readers = [threading.Thread(target=read, args=(at,)) for at in range(60)]
    for reader in readers:
        reader.start()
    for reader in readers:
        reader.join()
    assert len(asked) == 1
