"""Cluster-wide settings that change in the file or the environment between two starts are applied, or reported as warnings."""

import os
import subprocess

import pytest
from support.cluster import binary, eventually
from support.resp_client import ErrorReply, as_map


class Server:
    """One node with a configuration file."""

    def __init__(self, cluster, text, *options):
        self.file, self.password = cluster.folder / "quorate.conf", None
        self.file.write_text(text)
        self.node = cluster.add("--config", str(self.file), *options)
        self.wait()

    def wait(self):
        eventually(lambda: self.call("EXISTS", "x") == 0, "the node serves")

    def restart(self, text=None, **environment):
        self.node.terminate()
        if text is not None:
            self.file.write_text(text)
        self.node.environment |= environment
        self.node.launch()
        self.wait()

    def call(self, *args):
        with self.node.connect() as connection:
            if self.password:
                connection.call("AUTH", self.password)
            return connection.call(*args)

    def get(self, name):
        return self.call("CONFIG", "GET", name)[1].decode()

    def warnings(self):
        return str(as_map(self.call("QUORATE", "STATUS"))["warnings"] or "")


def test_a_change_is_applied_and_a_restart_undoes_no_command(make_cluster):
    server = Server(make_cluster(), "maxmemory 100m\nuser app on >one ~a:* +@read\n")
    server.password = "first"
    server.restart("maxmemory 200m\nmaxmemory-samples 7\nuser app on >two ~a:* +@read\nuser new on nopass\n", QUORATE_REQUIREPASS="first")
    assert (server.get("maxmemory"), server.get("maxmemory-samples"), server.warnings()) == ("200000000", "7", "")
    assert server.call("AUTH", "app", "two") == "OK" and server.call("ACL", "GETUSER", "new")

    server.call("CONFIG", "SET", "maxmemory", "100m")
    server.call("ACL", "DELUSER", "new")
    server.password = "second"
    server.restart(QUORATE_REQUIREPASS="second")
    assert (server.get("maxmemory"), server.call("ACL", "GETUSER", "new"), server.warnings()) == ("100000000", None, "")
    with pytest.raises(ErrorReply, match="WRONGPASS"):
        server.call("AUTH", "first")

    # What CONFIG REWRITE writes is no change by the operator.
    server.call("CONFIG", "SET", "maxmemory-samples", 8)
    server.call("CONFIG", "REWRITE")
    server.call("CONFIG", "SET", "maxmemory-samples", 7)
    server.restart()
    assert "maxmemory-samples 8" in server.file.read_text()
    assert (server.get("maxmemory-samples"), server.warnings()) == ("7", "")


def test_a_start_does_not_create_a_user_that_a_command_has_deleted(make_cluster):
    server = Server(make_cluster(), "")
    server.call("ACL", "SETUSER", "app", "on", ">pw")
    eventually(lambda: "user app" in (server.node.folder / "configured").read_text(), "the node has recorded the user")
    server.call("ACL", "DELUSER", "app")
    server.restart("user app on >pw\n")
    assert server.call("ACL", "GETUSER", "app") is None and "user app" in server.warnings()


@pytest.mark.slow_elections
def test_a_node_that_was_down_does_not_create_a_deleted_user(make_cluster):
    cluster = make_cluster().start(1)
    server = Server(cluster, "")
    server.node.terminate()
    cluster.nodes[0].call("ACL", "SETUSER", "app", "on", ">pw")
    cluster.nodes[0].call("ACL", "DELUSER", "app")
    server.file.write_text("user app on >pw\n")
    server.node.launch()
    server.wait()
    assert server.call("ACL", "GETUSER", "app") is None and "user app" in server.warnings()


@pytest.mark.extended
@pytest.mark.slow_elections
def test_a_node_that_was_down_does_not_repeat_a_change_that_a_command_has_undone(make_cluster):
    cluster = make_cluster()
    before, after = "user app on nopass +get\n", "user app on nopass +get +flushall\nmaxmemory-policy allkeys-lru\n"
    first = Server(cluster, before)
    late = Server(cluster, before)
    late.node.terminate()
    first.restart(after)
    first.call("ACL", "SETUSER", "app", "reset", "on", "nopass", "+get")
    first.call("CONFIG", "SET", "maxmemory-policy", "noeviction")

    late.node.launch()
    late.wait()
    for _ in range(2):
        assert late.get("maxmemory-policy") == "noeviction" and "flushall" not in str(late.call("ACL", "LIST"))
        assert "user app" in late.warnings() and "maxmemory-policy" in late.warnings()
        late.restart()

    late.restart(after + "maxmemory-samples 7\n")
    assert late.get("maxmemory-samples") == "7", "a later change is applied"


@pytest.mark.extended
def test_a_start_that_sets_the_password_again_creates_no_deleted_user(make_cluster):
    server = Server(make_cluster(), "")
    server.password = "secret"
    server.restart("requirepass secret\nuser gone on >pw\n")
    server.call("ACL", "DELUSER", "gone")
    server.call("CONFIG", "SET", "requirepass", "")
    server.restart("requirepass secret\nuser gone on >pw\nuser new on >pw\n")
    assert server.call("ACL", "USERS") == [b"default", b"new"]


def test_a_change_that_is_not_applied_is_a_warning_until_it_is_resolved(make_cluster):
    cluster = make_cluster()
    cluster.environment = {"QUORATE_KEEP": "lfu-log-factor"}
    server = Server(cluster, "maxmemory 100m\nmaxmemory-samples 7\n", "--set", "lfu-decay-time=2")
    server.call("CONFIG", "SET", "maxmemory", "300m")
    server.node.args[-1] = "lfu-decay-time=3"
    server.restart("maxmemory 200m\ndatabases 4\nlfu-log-factor 5\n")
    names = ["maxmemory", "maxmemory-samples", "databases", "lfu-log-factor", "lfu-decay-time"]
    assert [server.get(name) for name in names] == ["300000000", "7", "16", "10", "2"]
    lasting = ["maxmemory in the configuration", "databases has changed", "lfu-log-factor in the configuration"]
    warnings = server.warnings()
    assert all(text in warnings for text in [*lasting, "maxmemory-samples was removed"]) and "lfu-decay-time" not in warnings

    server.restart("maxmemory 200m\ndatabases 4\nlfu-log-factor 5\n")
    assert all(text in server.warnings() for text in lasting) and "maxmemory-samples" not in server.warnings()
    server.call("CONFIG", "SET", "maxmemory", "200m")
    eventually(lambda: lasting[0] not in server.warnings(), "the warning ends")

    server.restart("maxmemory 400m\nmaxmemory-samples 9\n")
    assert (server.get("maxmemory"), server.get("maxmemory-samples"), server.warnings()) == ("400000000", "9", "")


def test_a_restart_never_removes_the_password(make_cluster):
    server = Server(make_cluster(), "")
    server.password = "hunter2"
    server.restart("requirepass hunter2\n")
    for text, warning in [("", "requirepass was removed"), ('requirepass ""\n', "never removes the password")]:
        server.restart(text)
        assert warning in server.warnings()
        with pytest.raises(ErrorReply, match="NOAUTH"):
            server.node.call("GET", "x")
    assert "hunter2" not in server.node.log() + (server.node.folder / "configured").read_text()


@pytest.mark.parametrize("is_file_newer", [False, True])
def test_the_first_start_without_a_record_applies_nothing(make_cluster, is_file_newer):
    """The released versions leave no record, and a damaged one counts as none."""
    server = Server(make_cluster(), "maxmemory 100m\n")
    record = server.node.folder / "configured"
    if is_file_newer:
        record.write_bytes(record.read_bytes()[:-30])
    else:
        record.unlink()
    server.file.write_text("maxmemory 200m\n")
    last_start = (server.node.folder / "identity").stat().st_mtime
    os.utime(server.file, (0, last_start + (10 if is_file_newer else -10)))
    server.restart()
    assert server.get("maxmemory") == "100000000"
    assert ("maxmemory in the configuration" in server.warnings()) == is_file_newer


def test_keep_takes_only_cluster_wide_names():
    done = subprocess.run([binary(), "server", "--keep", "maxmemory,maxclients"], capture_output=True, text=True, timeout=30)
    assert done.returncode == 2 and "'maxclients'" in done.stderr and "neither a cluster-wide parameter" in done.stderr
