"""Every parameter with each enumerated value and at its bounds, at start and by CONFIG SET.

The cases come from the tables in docs/reference/parameters.md, which a Rust test keeps equal to the parameter table.
"""

import itertools
import os
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest
from support.cluster import REPOSITORY, Node, binary, eventually, free_ports
from support.resp_client import ErrorReply
from support.tls import make

UNITS = {"kb": 1 << 10, "mb": 1 << 20, "gb": 1 << 30}
LARGEST = 2**63 - 1
# Valid and invalid values of the kinds that are neither a range nor a list of words, by the start of their description.
OTHER_KINDS = {
    "octal digits": (["0", "777"], ["1000"]),
    "bytes, or": (["0", str(LARGEST), "1%", "100%"], ["101%", "-1"]),
    "numbers, 0 to 100": (["", "0 100"], ["101"]),
    "letters of": (["", "AKEnSTIV"], ["q"]),
    "`SECONDS WRITES`": (["", f"1 0 {LARGEST} {LARGEST}"], ["0 0"]),
    "`CLASS HARD": (["normal 0 0 0", f"normal {LARGEST} {LARGEST} 2147483647"], ["normal 0"]),
    "IP addresses": ([], ["nonsense"]),
    "`PREFIX URL": ([], ["nonsense"]),
    "text": ([], []),
}


class Parameter(NamedTuple):
    name: str
    changes: str
    valid: list
    invalid: list


def number(text):
    return LARGEST if text == "2^63-1" else int(text[:-2]) * UNITS[text[-2:]] if text[-2:] in UNITS else int(text)


def values_of(description):
    if found := re.fullmatch(r"(?:integer|seconds|milliseconds|bytes), (\S+) to (\S+)", description):
        low, high = map(number, found.groups())
        return [str(low), str(high)], [str(low - 1), str(high + 1)]
    if found := re.fullmatch(r"number, (\S+) to (\S+)", description):
        return list(found.groups()), [str(float(found[1]) - 0.01), str(float(found[2]) + 0.01), "nan"]
    if re.fullmatch(r"`[\w-]+`(, `[\w-]+`)*", description):
        return re.findall(r"`([\w-]+)`", description), ["nonsense"]
    (values,) = (values for start, values in OTHER_KINDS.items() if description.startswith(start))
    return values


def read_table():
    pages = [REPOSITORY / "docs" / "reference" / name for name in ("parameters.md", "redis-configuration.md")]
    text = "".join(page.read_text().partition("| parameter | default |")[2] for page in pages)
    for row in re.findall(r"^\| `.*", text, re.MULTILINE):
        name, default, description, _, changes = (cell.strip() for cell in re.split(r"(?<!\\)\|", row)[1:6])
        valid, invalid = values_of(description)
        if changes == "fixed":
            default = "" if default == "empty" else default.strip("`")
            valid, invalid = [default], [value for value in valid if value != default] or ["other"]
        yield Parameter(name.strip("`"), changes, valid, invalid)


TABLE = list(read_table())
SLOW_ELECTIONS = {"heartbeat-interval": "60000", "election-timeout-min": "599999", "election-timeout-max": "600000", "write-timeout": "3600000"}
FAST_ELECTIONS = {"heartbeat-interval": "5", "election-timeout-min": "20", "election-timeout-max": "21", "write-timeout": "100"}
# Values that constrain each other, share a port, or are too costly together. Each group gets a node of its own.
APART = [
    SLOW_ELECTIONS,
    FAST_ELECTIONS,
    {"port": "55535", "segment-size": str(4 << 30)},
    {"cluster-port": "65535", "min-replicas-to-write": "2147483647"},
    {"http-port": "65535", "cluster-announce-port": "65535", "cluster-announce-bus-port": "65535", "disk-free-min": str(LARGEST)},
    {"tls-port": "65535", "shards": "128"},
]
# Values with which a node must refuse writes, and the error.
REFUSES_WRITES = {("min-replicas-to-write", "2147483647"): "NOREPLICAS", ("disk-free-min", str(LARGEST)): "MISCONF"}
# Values that a first node refuses without other settings.
NEEDS_COMPANIONS = [
    *[("port", "0"), ("role", "witness")],
    *[("tls-port", "65535"), ("tls-cluster", "both"), ("tls-cluster", "yes"), ("cluster-announce-port", "65535")],
    *[("heartbeat-interval", "60000"), ("write-timeout", "100")],
    *[("election-timeout-min", "20"), ("election-timeout-min", "599999"), ("election-timeout-max", "21"), ("election-timeout-max", "600000")],
]
# test_tls.py and test_placement.py start these with their companions.
ONLY_REFUSED = NEEDS_COMPANIONS[:2]
WORKLOAD = [
    ("SET", "string", "v", "EX", 1000),
    ("HSET", "hash", "f", "v"),
    ("SADD", "integers", 1, 2),
    ("SADD", "set", "a"),
    ("ZADD", "zset", 1, "a"),
    ("RPUSH", "list", "a", "b"),
    ("XADD", "stream", "MAXLEN", "~", 1, "*", "f", "v"),
    ("PFADD", "hll", "a"),
    ("EVAL", "return redis.call('INCR', KEYS[1])", 1, "n"),
]


def combinations(parameters):
    """Settings that together contain every valid value of these parameters."""
    apart = {pair for group in APART for pair in group.items()} | set(ONLY_REFUSED)
    columns = [[(p.name, value) for value in p.valid if (p.name, value) not in apart] for p in parameters]
    rounds = [dict(filter(None, pairs)) for pairs in itertools.zip_longest(*columns)]
    names = {p.name for p in parameters}
    groups = [{name: value for name, value in group.items() if name in names} for group in APART]
    return rounds + [group for group in groups if group]


class Server(Node):
    """A node on a loopback address of its own, where every port is free."""

    hosts = (f"127.{1 + os.getpid() % 250}.{n // 250}.{1 + n % 250}" for n in itertools.count())

    def __init__(self, folder, settings):
        host = next(self.hosts)
        settings = {"bind": host, "port": str(next(free_ports())), **settings}
        super().__init__(1, host, settings["port"], folder / host.replace(".", "-"), [f"--set={name}={value}" for name, value in settings.items()])

    def __enter__(self):
        line = [binary(), "server", "--found", "--data-dir", self.folder, *self.args]
        with self.log_path.open("wb") as log:
            self.process = subprocess.Popen(line, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()
        _, panic, where = self.log().partition("panicked at")
        assert not panic, where[:500]

    def session(self):
        """The only connection, for `maxclients 1`, once the node serves."""

        def connected():
            assert self.alive, f"{self.died()}: {self.log()[-2000:]}"
            connection = self.connect(timeout=60)
            try:
                connection.call("DBSIZE")
            except (OSError, ErrorReply):
                connection.close()
                raise
            return connection

        return eventually(connected, f"a node serves with {self.args}", timeout=120, interval=0.1)


def assert_serves(connection, settings):
    def uptime():
        return int(re.search(rb"uptime_in_seconds:(\d+)", connection.call("INFO", "all"))[1])

    def refusal():
        return getattr(connection.pipeline([("SET", "k", "v")])[0], "code", None)

    for name, value in settings.items():
        shown = connection.call("CONFIG", "GET", name)[1].decode()
        assert shown == value or name in ("port", "client-output-buffer-limit", "notify-keyspace-events"), name
    # Background tasks read many parameters once a second.
    begun = uptime()
    eventually(lambda: uptime() >= begun + 2, "the background tasks have run", interval=0.2)
    if errors := [error for pair, error in REFUSES_WRITES.items() if pair in settings.items()]:
        eventually(lambda: refusal() in errors, f"writes get {errors}")
        return
    for command in WORKLOAD:
        # A retry is for the shortest `write-timeout` on a busy machine.
        eventually(lambda command=command: [connection.call(*command)], f"{command} with {settings}")
    assert eventually(lambda: connection.call("GET", "string"), "it reads") == b"v"


def in_parallel(check, cases):
    with ThreadPoolExecutor(6) as pool:
        failures = [failure for future in [pool.submit(check, case) for case in cases] if (failure := future.exception())]
    assert not failures, "\n\n".join(map(repr, failures))


@pytest.fixture
def certificate(tmp_path):
    make(tmp_path / "tls", "init", "localhost")
    files = {"tls-cert-file": "localhost.crt", "tls-key-file": "localhost.key", "tls-ca-cert-file": "ca.crt"}
    return {name: tmp_path / "tls" / file for name, file in files.items()}


def test_the_cases_cover_the_table(make_cluster):
    listed = make_cluster().start(1).nodes[0].call("CONFIG", "GET", "*")[::2]
    aliases = re.compile("slave|ziplist|lua-time-limit|commandlog-.*execution")
    assert {name.decode() for name in listed if not aliases.search(name.decode())} <= {p.name for p in TABLE}
    covered = {pair for settings in combinations(TABLE) for pair in settings.items()} | set(ONLY_REFUSED)
    assert covered == {(p.name, value) for p in TABLE for value in p.valid}


@pytest.mark.extended
def test_a_node_starts_with_every_value(tmp_path, certificate):
    def check(settings):
        with Server(tmp_path, certificate | settings) as node, node.session() as connection:
            assert_serves(connection, settings)
            connection.call("CONFIG", "SET", "shutdown-drain", 0)
            node.terminate(timeout=120)
        shutil.rmtree(node.folder)

    in_parallel(check, combinations(TABLE))


def test_config_set_takes_every_value(tmp_path, certificate):
    def check(settings):
        with Server(tmp_path, certificate | {"segment-size": "1mb"}) as node, node.session() as connection:
            assert connection.call("CONFIG", "SET", *itertools.chain(*settings.items())) == "OK"
            assert_serves(connection, settings)

    in_parallel(check, combinations([p for p in TABLE if p.changes != "start"]))


@pytest.mark.extended
def test_a_refusal_at_start_names_the_parameter(tmp_path):
    def check(case):
        name, value = case
        with Server(tmp_path, {name: value}) as node:
            assert node.process.wait(60) == 1 and name in node.log().splitlines()[-1], (case, node.log())

    in_parallel(check, [(p.name, value) for p in TABLE for value in p.invalid] + NEEDS_COMPANIONS)


def test_equal_election_timeouts_are_refused_before_a_cluster_is_founded(tmp_path):
    with Server(tmp_path, {"election-timeout-min": "150", "election-timeout-max": "150"}) as node:
        assert node.process.wait(60) == 1 and "election-timeout-min" in node.log() and not node.folder.exists()


def test_a_refusal_by_config_set_names_the_parameter_and_changes_nothing(tmp_path):
    with Server(tmp_path, {}) as node, node.session() as connection:
        before = connection.call("CONFIG", "GET", "*")
        for p in TABLE:
            current = connection.call("CONFIG", "GET", p.name)[1].decode()
            for value in p.invalid + [value for value in p.valid if p.changes == "start" and value != current]:
                with pytest.raises(ErrorReply, match=f"'{p.name}'"):
                    connection.call("CONFIG", "SET", p.name, value)
        assert connection.call("CONFIG", "GET", "*") == before


def test_a_proxy_starts_with_every_value(make_cluster, start_proxy):
    node = make_cluster().start(1).nodes[0]
    of_storage = ("log-keep-size", "log-direct-io")
    of_proxy = [p for p in TABLE if p.name.startswith(("log", "tcp-", "maxclients", "queue-memory-limit")) and p.name not in of_storage]
    for settings in combinations(of_proxy):
        proxy = start_proxy(node.port, *(f"--set={name}={value}" for name, value in settings.items())).wait_fit([node])
        assert proxy.call("SET", "k", "v") == "OK", settings
