"""The wrappers in clients/ with the real redis-py and ioredis: forks, threads, pipelines, lost replies, lost sessions, changing users."""

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from support.cluster import Cluster, eventually
from test_once import beside_ioredis, quorate

SCENARIOS = Path(__file__).parent.parent / "clients" / "node" / "wrapper.mjs"


class Relay:
    """A TCP relay in front of a node. It records the requests, and can lose replies together with their connection."""

    def __init__(self, node):
        self.node, self.requests, self.losing, self.lost = node, bytearray(), [], 0
        self.on_loss = lambda: None
        # If set, the next request is kept in `stalled`, and its connection breaks.
        self.stalls, self.stalled = False, b""
        self.before_getkeys = lambda: None
        self.listener = socket.create_server(("127.0.0.1", 0), backlog=512)
        self.port = self.listener.getsockname()[1]
        threading.Thread(target=self.accept, daemon=True).start()

    def lose(self, *replies):
        """Breaks the connection in front of the next occurrence of each of these byte strings, in turn."""
        self.losing += replies

    def sessions(self):
        """The sessions that clients have named, in order of first use."""
        return list(dict.fromkeys(re.findall(rb"ONCE\r\n\$\d+\r\n(\d+)\r\n", bytes(self.requests))))

    def overrun(self):
        """Makes the newest session forget all numbers that its client will use."""
        self.node.call("ONCE", self.sessions()[-1], 10**9, "DEL", "{t}nothing")

    def deliver_stalled(self):
        with socket.create_connection(self.node.address, timeout=60) as late:
            late.sendall(self.stalled)
            late.shutdown(socket.SHUT_WR)
            while late.recv(1 << 20):
                pass

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                client, node = self.listener.accept()[0], socket.create_connection(self.node.address)
                threading.Thread(target=self.forward, args=(client, node, False), daemon=True).start()
                threading.Thread(target=self.forward, args=(node, client, True), daemon=True).start()

    def forward(self, source, target, is_reply):
        with source, contextlib.suppress(OSError):
            while data := source.recv(1 << 20):
                if not is_reply and self.stalls:
                    self.stalls, self.stalled = False, data
                    source.shutdown(socket.SHUT_RDWR)
                    break
                if not is_reply:
                    self.requests += data
                    if b"GETKEYS" in data:
                        self.before_getkeys()
                elif self.losing and self.losing[0] in data:
                    self.lost += 1
                    self.on_loss()
                    target.sendall(data.partition(self.losing.pop(0))[0])
                    break
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("wrappers"), ["appendfsync=everysec", "write-timeout=60000"]) as cluster:
        node = cluster.start(1).nodes[0]
        for user in ("ann", "bob"):
            node.call("ACL", "SETUSER", user, "on", ">secret", "~{t}*", "&*", "+@all")
        yield node
        assert not cluster.complaints()


@pytest.fixture
def node(shared):
    shared.call("FLUSHALL")
    return shared


@pytest.fixture
def relay(node):
    relay = Relay(node)
    yield relay
    relay.listener.shutdown(socket.SHUT_RDWR)
    relay.listener.close()


def connect(relay, **options):
    return quorate.Redis(host="127.0.0.1", port=relay.port, retry=Retry(NoBackoff(), 10), socket_timeout=60, **options)


@pytest.fixture
def db(relay):
    with connect(relay) as db:
        yield db


@pytest.mark.parametrize("how", ["command", "pipeline", "transaction"])
def test_a_refused_retry_has_an_unknown_outcome(node, relay, db, how):
    def increment():
        return db.incrby("hits", 7) if how == "command" else db.pipeline(transaction=how == "transaction").incrby("hits", 7).execute()

    relay.on_loss = lambda: node.call("CONFIG", "SET", "min-replicas-to-write", 1)
    db.set("hits", 70000)
    relay.lose(b":70007\r\n")
    try:
        with pytest.raises(redis.ResponseError, match="UNKNOWN an earlier attempt may have been applied"):
            increment()
        with pytest.raises(redis.ResponseError, match="NOREPLICAS") as first_attempt:
            increment()
        assert "UNKNOWN" not in str(first_attempt.value)
    finally:
        node.call("CONFIG", "SET", "min-replicas-to-write", 0)
    assert db.get("hits") == b"70007"


DEBIT = "if redis.call('GET', KEYS[1]) ~= '100' then return redis.error_reply('ERR no funds') end return redis.call('DECRBY', KEYS[1], 50)"
UNRECORDED = {
    "timeout": lambda db: db.blpop("work", 0.01),
    "script": lambda db: db.eval(DEBIT, 1, "balance"),
    "script without keys": lambda db: db.eval(DEBIT.replace("KEYS[1]", "'balance'"), 0),
    "pipeline": lambda db: db.pipeline(transaction=False).incr("hits").blpop("work", 0.01).eval(DEBIT, 1, "balance").execute(),
    "transaction": lambda db: db.pipeline().rename("work", "other").execute(),
}


@pytest.mark.parametrize("how", UNRECORDED)
def test_a_stalled_request_has_no_effect_after_its_retry_got_a_reply(relay, db, how):
    db.set("balance", 0)
    relay.stalls = True
    try:
        assert UNRECORDED[how](db) is None
    except redis.ResponseError as error:
        assert re.search("no funds|no such key", str(error))
    db.pipeline().rpush("work", "a").set("balance", 100).execute()
    relay.deliver_stalled()
    assert (db.llen("work"), db.get("balance")) == (1, b"100")


def test_a_number_is_used_up_with_all_keys_in_their_order(relay, db):
    db.set("{t}c", 0)
    relay.stalls = True
    with pytest.raises(redis.ResponseError, match="no such key"):
        db.pipeline().rename("{t}b", "{t}a").rename("{t}e", "{t}d").execute()
    assert relay.requests.split(b"EXISTS\r\n")[-1].split()[1:8:2] == [b"{t}b", b"{t}a", b"{t}e", b"{t}d"]


@pytest.mark.parametrize("how", ["command", "pipeline"])
def test_the_caller_gets_the_reply_of_a_stalled_request_that_runs_just_after_its_retry(node, relay, db, how):
    db.set("balance", 0)
    relay.stalls = True
    relay.before_getkeys = lambda: (node.call("SET", "balance", 100), relay.deliver_stalled())
    reply = db.eval(DEBIT, 1, "balance") if how == "command" else db.pipeline(transaction=False).eval(DEBIT, 1, "balance").execute()[0]
    assert (reply, db.get("balance")) == (50, b"50")


@pytest.mark.parametrize("how", ["command", "transaction"])
def test_definite_refusals_are_retried_and_stay_definite(node, relay, how):
    with quorate.Redis(port=relay.port, retry=Retry(NoBackoff(), 3), retry_on_error=[redis.OutOfMemoryError]) as db:
        db.set("opens the session", 1)
        node.call("CONFIG", "SET", "maxmemory", 1)
        try:
            with pytest.raises(redis.OutOfMemoryError):
                db.incrby("refused", 7) if how == "command" else db.pipeline().incrby("refused", 7).execute()
        finally:
            node.call("CONFIG", "SET", "maxmemory", 0)
    assert relay.requests.count(b"refused") == 4


def fork(work):
    """Runs `work` in a child, which a deadlock ends. Returns a function that waits for the child and returns whether it succeeded."""
    if child := os.fork():
        return lambda: os.waitpid(child, 0)[1] == 0
    try:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(30)
        work()
        os._exit(0)
    finally:
        os._exit(1)


@pytest.mark.parametrize("dedicated", [False, True], ids=["pool", "single-connection"])
def test_forked_children_and_their_parent_lose_no_write(relay, dedicated):
    with connect(relay, single_connection_client=dedicated) as db:

        def work():
            for _ in range(5):
                db.incr("hits")
                db.pipeline(transaction=False).incr("hits").execute()

        def work_with_a_child():
            work()
            assert fork(work)()

        work()
        children = [fork(work_with_a_child) for _ in range(3)]
        work()
        assert [succeeded() for succeeded in children] == [True] * 3
        assert db.incr("hits") == 81 and len(relay.sessions()) == 7


def test_a_fork_while_another_thread_holds_the_locks(db):
    db.incr("hits")
    pool, is_holding, is_forked = db.connection_pool, threading.Event(), threading.Event()

    def hold():
        with db._sessions.requesting, db._sessions._lock, pool._lock, pool._fork_lock, pool._event_dispatcher._lock:
            is_holding.set()
            is_forked.wait()

    threading.Thread(target=hold, daemon=True).start()
    assert is_holding.wait(30)
    succeeded = fork(lambda: db.incr("hits"))
    is_forked.set()
    assert succeeded() and db.incr("hits") == 3


def test_more_threads_in_flight_than_a_session_remembers(node, relay):
    with connect(relay, max_connections=400) as db, ThreadPoolExecutor(300) as threads:
        popped = [threads.submit(db.blpop, "{t}work", 0) for _ in range(300)]
        eventually(lambda: int(node.info("clients")["blocked_clients"]) == 300, "all threads wait", timeout=60)
        assert [db.incr("{t}hits") for _ in range(300)] == list(range(1, 301))
        relay.lose(b"*2\r\n$7\r\n{t}work", b"*2\r\n$7\r\n{t}work")
        db.rpush("{t}work", *range(300))
        assert sorted(int(each.result()[1]) for each in popped) == list(range(300))
    assert relay.lost == 2 and len(relay.sessions()) <= 5


def test_a_long_pipeline_loses_replies_and_counts_once(db, relay):
    pipe = db.pipeline(transaction=False)
    for _ in range(1000):
        pipe.incr("hits")
    relay.lose(b":1\r\n", b":256\r\n", b":700\r\n")
    assert pipe.set("text", "a").get("text").mget([]).execute() == [*range(1, 1001), True, b"a", []]
    assert relay.lost == 3 and len(relay.sessions()) == 1
    with pytest.raises(redis.ResponseError, match=r"Command # 2 \(INCRBY text 1\)"):
        pipe.incr("hits").incr("text").execute()
    assert db.get("hits") == b"1001"


def test_a_transaction_loses_its_reply_and_counts_once(db, relay):
    count = db.register_script("return redis.call('INCR', KEYS[1])")
    pipe = db.pipeline().incr("hits").set("text", "a").publish("news", "a")
    count(["hits"], client=pipe)
    relay.lose(b"*5\r\n:1\r\n")
    assert pipe.execute() == [1, True, 0, 2] and relay.lost == 1
    assert db.transaction(lambda pipe: (pipe.multi(), pipe.incr("hits")), "hits") == [3]
    assert db.pipeline().incr("hits").config_get("databases").execute() == [4, {"databases": "16"}]


def test_every_spelling_of_a_write_counts_once(db, relay):
    relay.lose(b":1\r\n", b":2\r\n")
    assert [db.execute_command(b"incr", "hits"), db.execute_command("INCR hits")] == [1, 2]
    relay.lose(b"+OK\r\n")
    assert db.xgroup_create("news", "readers", mkstream=True) and relay.lost == 3


def test_a_forgotten_session_is_replaced(db, relay):
    assert db.incr("{t}hits") == 1
    relay.overrun()
    assert db.incr("{t}hits") == 2
    relay.overrun()
    assert db.pipeline(transaction=False).get("{t}hits").incr("{t}hits").get("{t}hits").incr("{t}hits").execute() == [b"2", 3, b"3", 4]
    relay.overrun()
    assert db.pipeline().incr("{t}hits").execute() == [5]
    # The client cannot know what became of an attempt whose reply was lost.
    relay.overrun()
    relay.lose(b"-FORGOTTEN")
    with pytest.raises(redis.ResponseError, match="FORGOTTEN"):
        db.incr("{t}hits")
    assert db.incr("{t}hits") == 6 and len(relay.sessions()) == 5


def test_an_error_of_a_script_is_no_reason_to_run_it_again(db):
    for error in ("FORGOTTEN password", "NOPERM the session of this user has expired"):
        with pytest.raises(redis.ResponseError):
            db.eval("redis.call('INCR', KEYS[1]) return redis.error_reply(ARGV[1])", 1, "hits", error)
    assert db.get("hits") == b"2"


def test_a_client_changes_its_user(node, relay):
    with connect(relay, single_connection_client=True) as db:
        assert db.incr("{t}hits") == 1
        assert db.auth("secret", "ann") and db.incr("{t}hits") == 2
        for _ in range(3):
            with pytest.raises(redis.exceptions.NoPermissionError):
                db.incr("foreign")
        assert len(relay.sessions()) == 2, "a missing permission begins no session"
        # A new connection has the default user again.
        db.connection.disconnect()
        assert db.incr("{t}hits") == 3
        db.auth("secret", "bob")
        assert db.incr("{t}hits") == 4
        db.connection.disconnect()
        assert db.pipeline().incr("{t}hits").execute() == [5]


def test_commands_that_a_node_answers_itself_are_not_numbered(db, relay):
    db.auth("secret", "ann")
    db.acl_setuser("cy", enabled=True, passwords=["+other"])
    db.config_set("slowlog-max-len", 128)
    db.client_setname("name")
    assert db.migrate("127.0.0.1", relay.node.port, "{t}missing", 1, 1000) == b"NOKEY"
    db.pipeline().acl_deluser("cy").set("{t}key", 1).execute()
    db.pipeline(transaction=False).select(1).set("{t}key", 2).select(0).execute()
    assert [db.execute_command(*line) for line in (["MULTI"], ["INCR", "{t}key"], ["EXEC"])] == [b"OK", b"QUEUED", [2]]
    assert b"ONCE" not in relay.requests


@pytest.mark.extended_except("auto-pipelining")
@pytest.mark.parametrize("pipelining", ["plain", "auto-pipelining"])
def test_ioredis(node, node_packages, tmp_path, pipelining):
    beside_ioredis(tmp_path, node_packages)
    done = subprocess.run(["node", shutil.copy(SCENARIOS, tmp_path), str(node.port), pipelining], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0 and done.stdout.endswith("all passed\n"), done.stdout + done.stderr
