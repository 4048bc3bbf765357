"""Configuration files of real Redis and Valkey servers start a node, with their addresses and relative paths. A member keeps role and zone."""

import contextlib
import grp
import os
import re
import socket
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from support.cluster import BUS_OFFSET, HTTP_OFFSET, REPOSITORY, SLOW_ELECTIONS, binary, eventually, free_ports
from support.resp_client import Connection, ErrorReply
from support.tls import make
from support.transfer import Beside, Process

TOOLS = REPOSITORY / ".tools"
STOCK_FILES = {
    "debian": [TOOLS / "debian/etc/redis/redis.conf", Path("/etc/redis/redis.conf")],
    "redis72": [TOOLS / "redis72/etc/redis.conf"],
    "redis": [TOOLS / "redis/etc/redis.conf"],
}
# A change of these would cut the test off from a server, or needs files or rights.
LEFT_ALONE = re.compile(r"port$|^(bind|dir|requirepass|replicaof|slaveof|timeout|watchdog-period|oom-score-adj|maxmemory|maxmemory-clients)$|-to-write$")
NEEDS_CERTIFICATE = re.compile(r"^tls-(cluster|replication|.*file|.*dir|protocols)")
# CONFIG GET shows these in another form, or the command line of the test sets them.
SHOWN_OTHERWISE = {"user", "port", "bind", "dir", "requirepass", "client-output-buffer-limit", "latency-tracking-info-percentiles"}


class UnixSocket(socket.socket):
    def setsockopt(self, *_):
        """`Connection` sets an option of TCP."""


class Node(Process):
    """A node whose working directory is `folder`."""

    def __init__(self, folder, text, *options):
        self.port = next(free_ports())
        (folder / "redis.conf").write_text(f"{text}\n".replace("PORT", str(self.port)))
        settings = [f"--set={setting}" for setting in [*SLOW_ELECTIONS, "segment-size=1mb"]]
        options = [str(option).replace("PORT", str(self.port)) for option in options]
        super().__init__(folder, [binary(), "server", "--found", "--config", "redis.conf", *settings, *options])

    def connect(self, where="127.0.0.1", *login):
        """A connection to a host or a Unix socket, once the node serves."""

        def connected():
            assert self.process.poll() is None, self.log()
            with contextlib.ExitStack() as stack:
                if isinstance(where, Path):
                    sock = stack.enter_context(UnixSocket(socket.AF_UNIX))
                    sock.connect(str(where))
                else:
                    sock = stack.enter_context(socket.create_connection((where, self.port), 30))
                connection = Connection(where, 30, sock)
                if login:
                    connection.call("AUTH", *login)
                connection.call("DBSIZE")
                stack.pop_all()
                return connection

        return eventually(connected, f"the node serves at {where}")

    def restart(self):
        self.process.terminate()
        assert self.process.wait(30) == 0
        self.start()


@pytest.fixture
def beside(tmp_path):
    with contextlib.closing(Beside(tmp_path)) as processes:
        yield processes


def shown(connection, name):
    return b"".join(connection.call("CONFIG", "GET", name)[1:]).decode()


def accepts(host, port):
    with contextlib.suppress(ConnectionRefusedError), socket.create_connection((host, port), 10):
        return True
    return False


def needs_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")


def assert_nothing_is_silent(text, node, connection):
    """The last line of each name is in force, or the log names it."""
    lines = {line.split()[0]: line.partition(" ")[2].strip('"') for line in text.splitlines() if re.match(r"[a-z]", line)}
    named = set(re.findall(r"[\w.-]*\w", node.log()))
    for name in lines.keys() - SHOWN_OTHERWISE - named:
        size = re.fullmatch(r"(\d+)([kmg])b", lines[name])
        value = str(int(size[1]) << 10 * (1 + "kmg".index(size[2]))) if size else lines[name]
        reply = connection.call("CONFIG", "GET", name)
        assert reply[1:] == [value.encode()] or name == "availability-zone" and not value, name


def accepted_values(server, name, current):
    """The words or the bounds of a parameter, as the server's refusals list them."""
    for probe in ("zzz", -(2**63), 2**64 - 1):
        try:
            server.call("CONFIG", "SET", name, probe)
        except ErrorReply as error:
            if found := re.search(r"between (-?\d+) and (\d+)|following: (.*)|'(yes)' or '(no)'", str(error)):
                return ", ".join(filter(None, found.groups())).split(", ")
            continue
        largest = shown(server, name)
        server.call("CONFIG", "SET", name, current)
        return [largest] if probe == 2**64 - 1 else []
    return []


def change_everything(server):
    """Changes each parameter that can be changed. Returns a line for every word and bound that the server accepts."""
    lines = []
    listed = [word.decode() for word in server.call("CONFIG", "GET", "*")]
    for name, current in zip(listed[::2], listed[1::2], strict=True):
        if name in ("bind", "dir", "port", "requirepass") or NEEDS_CERTIFICATE.search(name):
            continue
        values = accepted_values(server, name, current)
        lines += [f"{name} {value}" for value in values]
        other = int(current) + 1 if re.fullmatch(r"-?\d+", current) else next((value for value in values[::-1] if value != current), None)
        if other is not None and not LEFT_ALONE.search(name):
            with contextlib.suppress(ErrorReply):
                server.call("CONFIG", "SET", name, other)
    return lines


@pytest.mark.parametrize("kind", ["system", "redis72", "redis", "valkey"])
def test_a_rewritten_file_starts_a_node(beside, kind):
    server = beside.redis(kind)
    bounds = change_everything(server)
    assert len(bounds) > 200
    names = [name.decode() for name in server.call("COMMAND", "LIST")] + ["@" + name.decode() for name in server.call("ACL", "CAT")]
    with server.connect() as connection:
        connection.call("ACL", "SETUSER", "all", "on", "nopass", *(f"+{name}" for name in names))
        connection.call("ACL", "SETUSER", "none", "on", "nopass", "+@all", *(f"-{name}" for name in names))
        connection.call("ACL", "SETUSER", "app", "on", ">app-secret", "~app:*", "+@all", "-set", "(%R~b:* resetchannels &c +get)")
        if kind == "valkey":
            connection.call("ACL", "SETUSER", "tenant", "on", "nopass", "~*", "db=1", "+@all", "(~* +dbsize)")
        connection.call("CONFIG", "SET", "requirepass", "correct horse")
        connection.call("DEBUG", "CONFIG-REWRITE-FORCE-ALL")
    text = (server.folder / "conf").read_text()
    (server.folder / "bounds.conf").write_text("\n".join(bounds))
    node = beside.start(Node, f"include {server.folder}/bounds.conf\n{text}", "--listen", "127.0.0.1:PORT", "--data-dir", "data")

    with node.connect("127.0.0.1", "correct horse") as admin:
        assert admin.call("SET", "app:1", "v") == "OK"
        assert_nothing_is_silent(text, node, admin)
        assert admin.call("CONFIG", "REWRITE") == "OK"
    with node.connect("127.0.0.1", "app", "app-secret") as app:
        assert app.call("GET", "app:1") == b"v"
        assert [reply.code for reply in app.pipeline([("SET", "app:1", "w"), ("GET", "other")])] == ["NOPERM"] * 2
    if kind == "valkey":
        with node.connect("127.0.0.1", "tenant", "any") as tenant, pytest.raises(ErrorReply, match="^NOPERM"):
            tenant.call("GET", "app:1")
        assert "db=1 cannot be enforced" in node.log()
    with Connection(("127.0.0.1", node.port), 30) as stranger, pytest.raises(ErrorReply, match="^NOAUTH"):
        stranger.call("GET", "app:1")
    assert "correct horse" not in node.log()


@pytest.mark.parametrize("kind", STOCK_FILES)
def test_a_stock_file_starts_a_node(beside, kind):
    file = next((file for file in STOCK_FILES[kind] if os.access(file, os.R_OK)), None)
    if file is None:
        pytest.skip(f"the file of {kind} is not installed: see tools/install-tools")
    # What containers add: a password, no persistence, commands that are off.
    text = file.read_text() + 'logfile ""\nport PORT\nrequirepass secret\nsave ""\nrename-command FLUSHDB ""\nrename-command SYNC ""\n'
    node = beside.start(Node, text, "--data-dir", "data")
    with node.connect("127.0.0.1", "secret") as connection:
        assert_nothing_is_silent(re.sub(r"(?m)^rename-command.*", "", text), node, connection)
        for command in ("FLUSHDB", "SYNC"):
            with pytest.raises(ErrorReply, match="unknown command|not implemented"):
                connection.call(command)


@pytest.mark.parametrize(
    ("addresses", "served", "closed"),
    [("* -::*", ["127.0.0.1", "::1"], []), ("-2001:db8::1 -localhost ::1", ["127.0.0.1", "::1"], ["127.0.0.2"]), ("::*", ["::1"], ["127.0.0.1"])],
)
def test_every_listener_has_the_addresses_of_bind(beside, tmp_path, addresses, served, closed):
    needs_ipv6()
    make(tmp_path / "tls", "init", "localhost")
    tls_port = next(free_ports())
    tls = f"tls-port {tls_port}\ntls-cert-file tls/localhost.crt\ntls-key-file tls/localhost.key\ntls-ca-cert-file tls/ca.crt"
    node = beside.start(Node, f"{tls}\nbind {addresses}\nport PORT\ndir {tmp_path}")
    ports = [node.port, tls_port, node.port + HTTP_OFFSET]
    for host in served:
        node.connect(host).close()
        assert all(accepts(host, port) for port in [*ports, node.port + BUS_OFFSET]), host
    assert not any(accepts(host, port) for host in closed for port in ports)


def test_listen_on_all_ipv6_addresses_includes_ipv4(beside):
    needs_ipv6()
    node = beside.start(Node, "bind ::1", "--listen", "[::]:PORT")
    for host in ("127.0.0.1", "::1"):
        node.connect(host).close()


def test_relative_paths_follow_dir(beside, tmp_path):
    data = tmp_path / "data"
    (data / "conf.d").mkdir(parents=True)
    (data / "conf.d/password.conf").write_text("requirepass secret\n")
    (data / "users.acl").write_text("user app on >pw ~* +@all\n")
    group = grp.getgrgid(next((gid for gid in [1] * (os.geteuid() == 0) + os.getgroups() if gid != os.getegid()), os.getegid()))
    lines = ["logfile node.log", "aclfile users.acl", "unixsocket s", "unixsocketperm 770", f"unixsocketgroup {group.gr_name}", "port 0"]
    lines += ["cluster-port PORT", f"http-port {(http := next(free_ports()))}", "dir ../data", "include conf.d/*.conf", "include none/*.conf"]
    node = beside.start(Node, "\n".join(lines))
    node.connect(data / "s", "secret").close()
    node.restart()
    node.connect(data / "s", "app", "pw").close()
    assert ((data / "s").stat().st_gid, (data / "s").stat().st_mode & 0o777) == (group.gr_gid, 0o770)
    assert "line 11: include ../data/none/*.conf matches no file" in (data / "node.log").read_text()
    assert sorted(file.name for file in node.folder.iterdir()) == ["log", "redis.conf"]
    with pytest.raises(urllib.error.HTTPError, match="403"):
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{http}/dashboard/key?db=0&name=k", timeout=30)


def test_paths_in_the_working_directory_stay_there(beside):
    """Released versions have started them there."""
    node = beside.start(Node, "port PORT", "--data-dir", "data")
    node.connect().close()
    (node.folder / "more.conf").write_text("maxclients 77\n")
    (node.folder / "node.log").touch()
    (node.folder / "redis.conf").write_text(f"port {node.port}\ndir data\ninclude more.conf\nlogfile node.log\nunixsocket s\n")
    for _ in range(2):
        node.restart()
        with node.connect(node.folder / "s") as connection:
            assert shown(connection, "maxclients") == "77"
    log = (node.folder / "node.log").read_text()
    assert all(re.search(f"{name}.*working directory", log) for name in ("include more.conf", "logfile node.log", "unixsocket s")), log


@pytest.mark.slow_elections
def test_a_member_keeps_its_role_and_zone_unless_others_are_given(make_cluster):
    cluster = make_cluster(["segment-size=1mb"]).start(1)
    first, reader, witness = cluster.nodes[0], cluster.add("--role", "reader", "--zone", "far"), cluster.add("--role", "witness", "--zone", "w")

    def restart(node, *options):
        """At a new HTTP port: when the cluster knows that, the node has told it everything."""
        node.terminate()
        port = next(cluster.ports)
        node.args = [*(f"--set={setting}" for setting in cluster.settings), f"--set=http-port={port}", *options]
        node.launch()
        member = eventually(lambda: next((m for m in first.members().values() if m["http"].endswith(f":{port}")), None), "it has a new port")
        return member["role"], member["zone"]

    reader.wait_answers()
    eventually(lambda: len(first.members()) == 3 and witness.status()["leader"], "all have joined")
    assert restart(reader) == ("reader", "far")
    assert eventually(lambda: reader.call("CONFIG", "GET", "zone")[1], "it shows its zone") == b"far"
    assert restart(witness)[1] == "w"
    assert restart(reader, "--zone", "") == ("reader", "")
    assert restart(reader, "--role", "data", "--zone", "near")[1] == "near"
    eventually(lambda: sorted(first.roles().values()) == ["follower", "leader", "witness"], "the former reader votes")


def test_the_file_of_a_redis_cluster_warns_until_another_node_joins(make_cluster, tmp_path):
    file, warning = tmp_path / "redis.conf", "this node is a separate database"
    file.write_text("cluster-enabled yes\ncluster-config-file nodes-6379.conf\n")
    cluster = make_cluster(SLOW_ELECTIONS)
    first = cluster.add("--config", str(file))
    eventually(lambda: warning in str(first.info("everything")) and warning in first.log(), "the node warns")
    second = cluster.add("--config", str(file))
    eventually(lambda: second.call("PING") and warning not in str(first.info("everything")), "the warning ends")
    assert warning not in second.log()
