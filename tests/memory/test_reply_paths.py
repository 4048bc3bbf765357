"""Every path that produces a reply has the same guards (R203). test_relayed_replies.py has the rows for forwarding and the console.

No check compares a duration with a constant. They use the peak memory of the nodes, counters, and the states of threads.
"""

import concurrent.futures
import contextlib
import dataclasses
import pathlib
from collections.abc import Callable

import pytest
from support.cluster import NO_FAILOVER, Cluster, eventually
from support.resp_client import ErrorReply, as_map, encode

MB = 1 << 20
SETTINGS = [*NO_FAILOVER, "history-keep=600"]
CALL = "return redis.call(unpack(ARGV))"
SNAPSHOT = [("QUORATE", "SNAPSHOT")]


def multi(*commands):
    return [("MULTI",), *commands, ("EXEC",)]


@dataclasses.dataclass
class Path:
    """`wrap` turns a command into a request. Its second argument is the `Client`."""

    wrap: Callable = lambda command, _: [command]
    prepare: list = dataclasses.field(default_factory=list)
    cluster: str = "replicated"
    on_follower: bool = False
    on_io_thread: bool = False


def script(command, _):
    return [command if command[0] == "EVAL_RO" else ("EVAL_RO", CALL, 0, *command)]


PATHS = {
    "direct": Path(),
    "behind a write": Path(lambda command, _: [("INCR", "n"), command]),
    "MULTI": Path(lambda command, _: multi(command)),
    "MULTI with a write": Path(lambda command, _: multi(("INCR", "n"), command), on_follower=True),
    "script": Path(script),
    "ONCE": Path(lambda command, client: [(*client.once(), *command)]),
    "ONCE in MULTI": Path(lambda command, client: multi(client.once(), command)),
    "snapshot": Path(prepare=SNAPSHOT),
    "MULTI in a snapshot": Path(lambda command, _: multi(command), SNAPSHOT),
    "script in a snapshot": Path(script, SNAPSHOT),
    "AT": Path(lambda command, _: [("QUORATE", "AT", "-0ms", *command)]),
    "READONLY": Path(prepare=[("READONLY",)], on_follower=True),
    "I/O thread": Path(cluster="threaded", on_io_thread=True),
    "cross-shard MULTI": Path(lambda command, client: multi(("INCR", client.other_key), command), cluster="sharded"),
    "cross-shard pipeline": Path(lambda command, client: [("INCR", client.other_key), command], cluster="sharded"),
    "non-hosting node": Path(cluster="spread"),
}
BASIC = {"direct", "MULTI", "script", "snapshot", "AT", "READONLY", "I/O thread"}
ROWS = [pytest.param(name, marks=[] if name in BASIC else [pytest.mark.extended]) for name in PATHS]


def start(cluster, kind):
    cluster.settings += {"sharded": ["shards=2", "shard-logs=separate"], "spread": ["shards=5", "shard-placement=spread"]}.get(kind, ["shards=1"])
    if kind == "threaded":
        cluster.environment["QUORATE_RESTLESS"] = "yes"
        cluster.add("--cores", "2").wait_answers()
    cluster.start({"replicated": 3, "spread": 4}.get(kind, 2))
    node, cluster.key = cluster.nodes[0], "big"
    if kind == "spread":
        hosts = lambda: [as_map(shard)["nodes"] for shard in node.ask("QUORATE", "SHARDS")]  # noqa: E731
        eventually(lambda: sorted(n for row in hosts()[1:] for n in row) == sorted([1, 2, 3, 4] * 3), "the shards are spread", timeout=90)
        cluster.key = next(key for key in range(99) if 1 not in hosts()[node.call("QUORATE", "SLOTS", "OF", key)])
    node.call("SET", cluster.key, bytes(MB // 2))
    cluster.wait_caught_up()
    return cluster


@pytest.fixture(scope="module")
def clusters(tmp_path_factory):
    """Returns the cluster of a kind, which starts at its first use."""
    with contextlib.ExitStack() as stack:
        made = {}

        def get(kind):
            if kind not in made:
                made[kind] = start(stack.enter_context(Cluster(tmp_path_factory.mktemp(kind), SETTINGS)), kind)
            return made[kind]

        yield get
        assert not [text for cluster in made.values() for text in cluster.complaints()]


class Client:
    """A connection on one path."""

    def __init__(self, cluster, path):
        self.cluster, self.path, self.key = cluster, path, cluster.key
        self.node = node = cluster.others(cluster.leader())[0] if path.on_follower else cluster.nodes[0]
        self.connection = node.connect(timeout=120)
        self.id, self.session, self.number = self.connection.call("CLIENT", "ID"), self.connection.call("ONCE"), 0
        if path.cluster == "sharded":
            shard = node.call("QUORATE", "SLOTS", "OF", self.key)
            self.other_key = next(key for key in range(99) if node.call("QUORATE", "SLOTS", "OF", key) != shard)
        for command in path.prepare:
            self.connection.call(*command)

    def once(self):
        self.number += 1
        return ("ONCE", self.session, self.number)

    def is_on_io_thread(self):
        before = self.node.info("stats")["quorate_io_thread_reads"]
        self.connection.call("GET", "none")
        return self.node.info("stats")["quorate_io_thread_reads"] != before

    def send(self, command, times=1):
        if self.path.on_io_thread:
            eventually(self.is_on_io_thread, "an I/O thread serves the connection")
        self.request = [self.path.wrap(command, self) for _ in range(times)]
        self.connection.sock.sendall(b"".join(encode(*each) for request in self.request for each in request))

    def receive(self):
        """The reply to the wrapped command of the next request."""
        last = [self.connection.receive() for _ in self.request[0]][-1]
        return last[-1] if self.request[0][-1] == ("EXEC",) and isinstance(last, list) else last

    def call(self, *command):
        self.send(command)
        return self.receive()


@pytest.fixture(params=ROWS)
def client(request, clusters):
    path = PATHS[request.param]
    client = Client(clusters(path.cluster), path)
    with client.connection:
        yield client


def peak_mb(node):
    lines = pathlib.Path(f"/proc/{node.process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) >> 10 for line in lines if line.startswith("VmHWM"))


@contextlib.contextmanager
def bounded_memory(cluster):
    """No node may grow by more than 150 MB at any moment."""
    for node in cluster.nodes:
        pathlib.Path(f"/proc/{node.process.pid}/clear_refs").write_text("5")
    before = [peak_mb(node) for node in cluster.nodes]
    yield
    cluster.wait_caught_up()
    growth = [peak_mb(node) - mb for node, mb in zip(cluster.nodes, before, strict=True)]
    assert max(growth) < 150, f"the reply was built: {growth} MB"


def oversized(cluster):
    return ("MGET", *[cluster.key] * 2100)


def test_an_oversized_reply_is_refused_without_being_built(client):
    with bounded_memory(client.cluster):
        reply = client.call(*oversized(client.cluster))
    assert isinstance(reply, ErrorReply)
    assert any(text in str(reply) for text in ("more than 1 GB", "too large for a script", "more than 256 MB")), reply
    # This one is measured first too, and then built.
    for _ in range(5):
        reply = client.call("MGET", *[client.key] * 34)
        # A non-hosting node reconnects to a host that is silent for 3 s, and the host keeps only 16 MB of replies for it.
        if client.path.cluster != "spread" or not (isinstance(reply, ErrorReply) and str(reply).startswith("UNKNOWN")):
            break
    assert reply == [bytes(MB // 2)] * 34
    if client.path.cluster != "spread":
        client.cluster.assert_digests_equal()


def test_a_client_that_does_not_read_is_slowed_down_and_loses_nothing(client):
    def unread():
        return int(client.node.call("CLIENT", "LIST", "ID", client.id).split(b"omem=")[1].split()[0])

    client.send(("GET", client.key), times=160)
    eventually(lambda: unread() > 8 * MB, "replies wait")
    # Each write passes through the log behind whatever the session has submitted.
    for _ in range(10):
        client.node.call("INCR", f"{{{client.key}}}n")
        assert unread() < 56 * MB
    assert all(len(client.receive()) == MB // 2 for _ in range(160))


def is_in_event_loop(thread):
    """Whether a thread waits in a system call on an epoll descriptor."""
    call = (thread / "syscall").read_text().split()
    with contextlib.suppress(IndexError, FileNotFoundError):
        return "eventpoll" in str((thread / "fd" / str(int(call[1], 16))).readlink())
    return False


def raft_runs_during(client, *command):
    """Whether a thread is seen in the event loop while another executes the command: the watchdog, or the main thread beside an I/O thread."""
    pairs = []
    client.send(command)
    for node in client.cluster.nodes if client.path.cluster == "spread" else [client.node]:
        tasks = pathlib.Path(f"/proc/{node.process.pid}/task")
        named = {}
        for task in tasks.iterdir():
            with contextlib.suppress(OSError):
                named[(task / "comm").read_text().strip()] = task
        pairs.append((named["io-1"], named["node"]) if client.path.on_io_thread else (named["node"], named["watchdog"]))
    is_seen = False
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        reply = pool.submit(client.receive)
        while not is_seen and concurrent.futures.wait([reply], 0.002).not_done:
            is_seen = any(") R " in (busy / "stat").read_text() and is_in_event_loop(raft) for busy, raft in pairs)
    assert not isinstance(reply.result(), ErrorReply), reply.result()
    return is_seen


def is_slow_without_stopping_raft(client, sizes, command):
    """Executes `command(key)` on ever longer strings, until it is slow on this machine."""
    key = f"{{{client.key}}}slow"
    try:
        for size in sizes:
            client.node.call("SETRANGE", key, size, "x", timeout=120)
            client.connection.pipeline(client.path.prepare)
            if raft_runs_during(client, *command(key)):
                return True
        return False
    finally:
        client.node.call("DEL", key)


def test_a_slow_command_does_not_stop_raft(client):
    assert is_slow_without_stopping_raft(client, range(2000, 11001, 1000), lambda key: ("LCS", key, key, "LEN"))


@pytest.mark.parametrize("client", ["snapshot", "READONLY"], indirect=True)
def test_a_fast_command_with_a_large_reply_does_not_stop_raft(client):
    assert is_slow_without_stopping_raft(client, [MB // 2, MB, 2 * MB, 4 * MB, 8 * MB], lambda key: ("MGET", *[key] * 100))


@pytest.mark.parametrize("bug", ["", "LargeRequestInEventLoop"])
def test_a_large_request_does_not_stop_raft(make_cluster, bug):
    cluster = make_cluster([*SETTINGS, "shards=1"])
    cluster.environment |= {"QUORATE_INJECT_BUG": bug} if bug else {}
    cluster.start(1).key = None
    if bug and "BREAKS ITS PROMISES" not in cluster.nodes[0].log():
        pytest.skip("this build injects no bugs")
    client = Client(cluster, Path())
    with client.connection:
        # A node that is preempted in other work wakes its watchdog too, so either result may take several tries.
        assert any(raft_runs_during(client, "ECHO", bytes(mb * MB)) != bool(bug) for mb in (128, 256, 500, 500))


def test_a_script_ends_at_the_step_budget(client):
    client.node.call("CONFIG", "SET", "script-steps-max", 1_000_000)
    try:
        assert "more steps" in str(client.call("EVAL_RO", "for i = 1, 2e6 do end", 1, client.key))
    finally:
        client.node.call("CONFIG", "SET", "script-steps-max", 1_000_000_000)


@pytest.mark.parametrize("name", ["MULTI", "ONCE in MULTI", "MULTI in a snapshot", "cross-shard MULTI"])
def test_reads_that_exceed_the_output_limit_together_are_not_built(clusters, name):
    client = Client(clusters(PATHS[name].cluster), PATHS[name])
    *head, read, end = client.path.wrap(("GET", client.key), client)
    with client.connection, bounded_memory(client.cluster), pytest.raises(ConnectionError):
        client.connection.pipeline([*head, *[read] * 2100, end])
    client.cluster.assert_digests_equal()


def test_a_job_and_log_replay_build_no_reply(make_cluster):
    cluster = make_cluster(SETTINGS).start(1)
    node, read = cluster.nodes[0], ("MGET", *["big"] * 200)
    node.call("SET", "big", bytes(2 * MB))
    node.call("RPUSH", "list", *read[1:])
    with bounded_memory(cluster), node.connect(timeout=120) as connection:
        connection.call("QADD", "jobs", "SORT list BY nosort GET *", "CALL")
        eventually(lambda: "cmdstat_sort" in node.info("commandstats"), "the job has run")
        assert "failed_calls=0" in node.info("commandstats")["cmdstat_sort"]
        connection.call("CONFIG", "SET", "client-output-buffer-limit", "normal 64mb 0 0")
        with pytest.raises(ConnectionError):
            connection.call("ONCE", connection.call("ONCE"), 1, *read)
    before = peak_mb(node)
    node.kill()
    node.restart()
    assert peak_mb(node) < before + 150


@pytest.mark.extended
def test_the_check_finds_a_reply_that_is_built_first(make_cluster):
    cluster = make_cluster([*SETTINGS, "client-output-buffer-limit=normal 64mb 0 0"])
    cluster.environment["QUORATE_INJECT_BUG"] = "ReplyBuiltBeforeLimit"
    node = cluster.start(1).nodes[0]
    if "BREAKS ITS PROMISES" not in node.log():
        pytest.skip("this build injects no bugs")
    node.call("SET", "big", bytes(MB))
    with pytest.raises(AssertionError, match="the reply was built"), bounded_memory(cluster), pytest.raises(ConnectionError):
        node.call("MGET", *["big"] * 200, timeout=120)


def test_reads_of_the_past_need_their_own_permission_and_at_works_in_a_snapshot(clusters):
    node = clusters("replicated").nodes[0]
    node.call("ACL", "SETUSER", "reader", "on", "nopass", "~*", "+@read")
    node.call("SET", "k", "old")
    with node.connect() as reader:
        reader.call("AUTH", "reader", "any")
        with pytest.raises(ErrorReply, match="NOPERM"):
            reader.call("QUORATE", "SNAPSHOT")
        node.call("ACL", "SETUSER", "reader", "+quorate|snapshot", "+quorate|at")
        reader.call("QUORATE", "SNAPSHOT")
        node.call("SET", "k", "new")
        assert [reader.call("QUORATE", "AT", "-0ms", "GET", "k"), reader.call("GET", "k")] == [b"new", b"old"]
