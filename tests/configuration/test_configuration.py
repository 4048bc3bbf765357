"""Where settings come from: files of Redis and of Quorate, the environment, the command line. And what the cluster keeps of them."""

import json
import socket

import pytest
from support.cluster import eventually
from support.logins import launch, login, wait_for
from support.resp_client import ErrorReply

OF_REDIS = """\
# As it came with the package, and then for some years.
bind 127.0.0.1 -::1
PORT 6379
daemonize yes
supervised auto
pidfile /var/run/redis_6379.pid
logfile ""
databases 16
save 900 1
save 300 10
appendonly no
appendfsync everysec
hz 10
maxmemory 100mb
maxmemory-policy "allkeys-lru"
client-output-buffer-limit normal 0 0 0
client-output-buffer-limit pubsub 32mb 8mb 60
repl-diskless-sync no
requirepass "correct horse"
user app on >secret ~app:* resetchannels -@all +@read +set
rename-command FLUSHALL ""
include {folder}/more-*.conf
unixsocket {folder}/socket
unixsocketperm 700
"""


def parameter(connection, name):
    return connection.call("CONFIG", "GET", name)[1].decode()


def test_a_file_of_redis_is_taken_as_it_is_and_written_back(make_cluster, tmp_path):
    file = tmp_path / "redis.conf"
    # As an editor of Windows saves it.
    file.write_bytes(b"\xef\xbb\xbf" + OF_REDIS.format(folder=tmp_path).replace("\n", "\r\n").encode())
    (tmp_path / "more-1.conf").write_text("slowlog-max-len 77\n")
    node = launch(make_cluster(), "--config", str(file), password="correct horse")
    log = node.log()
    for name in ("daemonize", "pidfile", "appendonly", "save"):
        assert log.count(f" {name} ") + log.count(f" {name},") + log.count(f" {name}\n") == 1, f"{name} is named once: {log}"
    assert "correct horse" not in log and "secret" not in log

    with pytest.raises(ErrorReply, match="^NOAUTH"):
        node.call("GET", "x")
    with login(node, "secret", user="app") as app:
        assert app.call("SET", "app:1", "v") == "OK"
        with pytest.raises(ErrorReply, match="^NOPERM"):
            app.call("SET", "other", "v")

    local = socket.socket(socket.AF_UNIX)
    local.connect(str(tmp_path / "socket"))
    local.sendall(b"AUTH correct\\ horse\r\nPING\r\n")
    assert local.recv(100).startswith(b"-WRONGPASS"), "inline commands have quotes, not backslashes"
    local.close()
    assert (tmp_path / "socket").stat().st_mode & 0o777 == 0o700

    with login(node, "correct horse") as admin:
        with pytest.raises(ErrorReply, match="unknown command 'FLUSHALL'"):
            admin.call("FLUSHALL")
        shown = {name: parameter(admin, name) for name in ("maxmemory", "maxmemory-policy", "slowlog-max-len", "appendfsync")}
        assert list(shown.values()) == ["104857600", "allkeys-lru", "77", "everysec"]
        admin.call("CONFIG", "SET", "maxmemory", "200mb", "slowlog-max-len", 78)
        admin.call("ACL", "SETUSER", "late", "on", "nopass", "+ping")
        assert admin.call("CONFIG", "REWRITE") == "OK"
    text = file.read_text("utf-8-sig")
    assert text.startswith("# As it came") and "maxmemory 209715200\n" in text and "\nuser late on nopass" in text
    assert "correct horse" not in text, "users are written with the hashes of their passwords"

    node.terminate()
    assert not (tmp_path / "socket").exists()
    node.launch()
    with login(wait_for(node, "correct horse"), "correct horse") as admin:
        assert (parameter(admin, "maxmemory"), parameter(admin, "slowlog-max-len")) == ("209715200", "78")
        assert "differs from the cluster's definition" not in node.log()


def test_a_password_given_to_an_existing_node_closes_it(make_cluster, tmp_path, monkeypatch):
    node = launch(make_cluster())
    node.call("SET", "k", "v")
    node.call("CONFIG", "SET", "maxmemory", "300mb")
    node.terminate()
    file = tmp_path / "quorate.toml"
    file.write_text('requirepass = "hunter2"\nmaxmemory = "100mb"\n')
    node.args += ["--config", str(file), "--set", "maxclients=55"]
    monkeypatch.setenv("QUORATE_MAXCLIENTS", "44")
    monkeypatch.setenv("QUORATE_SLOWLOG_MAX_LEN", "33")
    node.launch()
    refused = []
    while not node.died():
        try:
            refused.append(node.call("GET", "k"))
        except ErrorReply as error:
            refused.append(error.code)
            if error.code == "NOAUTH":
                break
        except OSError:
            pass
    assert b"v" not in refused, "nobody is let in before it has its password"
    with login(wait_for(node, "hunter2"), "hunter2") as admin:
        assert admin.call("GET", "k") == b"v"
        # What the cluster has counts, and that is said.
        assert parameter(admin, "maxmemory") == "314572800"
        assert (parameter(admin, "maxclients"), parameter(admin, "slowlog-max-len")) == ("55", "33")
    assert "maxmemory is" in node.log() and "CONFIG SET maxmemory" in node.log()
    assert "hunter2" not in node.log()


def test_a_small_maxmemory_is_for_data(make_cluster):
    node = make_cluster().start(1).nodes[0]
    with node.connect() as connection:
        connection.call("CONFIG", "SET", "maxmemory", "20mb", "maxmemory-policy", "allkeys-lru", "appendfsync", "everysec")
        for part in range(30):
            answers = connection.pipeline([("SET", f"key{part}:{n}", "x" * 10_000) for n in range(100)])
            assert answers == ["OK"] * 100
        eventually(lambda: 1000 < connection.call("DBSIZE") < 2200, "most of 20 MB is data, and no more")


def test_who_changed_what_is_reported_without_secrets(make_cluster):
    node = make_cluster().add("--set", "log-format=json")
    node.wait_answers()
    with node.connect() as connection:
        connection.call("ACL", "SETUSER", "ann", "on", ">very-secret", "~*", "+@all", "-flushall")
        connection.call("AUTH", "ann", "very-secret")
        connection.call("CONFIG", "SET", "maxmemory", "1gb")
        with pytest.raises(ErrorReply):
            connection.call("QUORATE", "NODE", "REMOVE", "9")
        connection.call("SET", "key", "value")
        connection.call("FLUSHDB")

    def said():
        lines = [json.loads(line) for line in node.log().splitlines() if line.startswith("{")]
        return [(line["user"], line["message"], line["outcome"]) for line in lines if line["target"] == "quorate_audit"]

    eventually(lambda: len(said()) == 4, "all is reported")
    (by, line, done), (_, config, _), (user, remove, outcome), (_, flush, _) = said()
    assert (by, done) == ("default", "done") and line.startswith("ACL SETUSER ann") and "very-secret" not in node.log()
    assert (user, config, flush) == ("ann", "CONFIG SET maxmemory 1gb", "FLUSHDB")
    assert remove == "QUORATE NODE REMOVE 9" and outcome.startswith("ERR")


def test_a_log_for_programs(make_cluster):
    node = make_cluster().add("--set", "log-format=json")
    node.wait_answers()
    with pytest.raises(ErrorReply, match="not a log level"):
        node.call("CONFIG", "SET", "log-levels", "quorate_session=loud")
    assert node.call("CONFIG", "SET", "log-levels", "quorate_session=trace") == "OK"
    lines = [json.loads(line) for line in node.log().splitlines() if line.startswith("{")]
    assert len(lines) > 3 and {"timestamp", "level", "target", "message"} <= lines[-1].keys()


def test_a_log_level_for_a_module_that_has_moved_gets_a_warning(make_cluster):
    node = make_cluster().add("--set", "log-levels=quorate_replica::consensus=debug,quorate_session=info")
    node.wait_answers()
    assert "quorate_replica::consensus matches no module" in node.log() and "quorate_replica::raft::consensus" in node.log()
    assert "quorate_session matches no module" not in node.log()
    assert node.call("CONFIG", "SET", "log-levels", "quorate_nothing=debug") == "OK"
    eventually(lambda: "quorate_nothing matches no module" in node.log(), "the node warns")
