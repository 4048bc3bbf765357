"""A file beyond a limit is refused, and never used in part."""

import re
import subprocess

import pytest
from support.cluster import binary, eventually, free_ports

# With the default user, this is one too many.
USERS = "".join(f"user u{n} on\n" for n in range(10_000))


@pytest.mark.parametrize("kind", ["config", "aclfile", "secret"])
def test_a_new_node_names_the_limit(tmp_path, kind):
    files = {"users.acl": USERS, "config": USERS, "aclfile": f"aclfile {tmp_path}/users.acl\n", "secret": "s" * 32 + " " * 5000 + "more"}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    option, limit = ("--cluster-secret-file", "4096 bytes") if kind == "secret" else ("--config", "10000 users")
    command = [binary(), "server", "--listen", f"127.0.0.1:{next(free_ports())}", "--data-dir", tmp_path / "data", option, tmp_path / kind]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 1 and limit in done.stderr, done.stderr


def test_a_node_with_data_starts_and_adds_none_of_too_many_users(make_cluster, tmp_path):
    file = tmp_path / "quorate.conf"
    file.write_text("user app on\n")
    node = make_cluster().add("--config", str(file))
    eventually(lambda: node.call("SET", "k", "v"), "the node serves")
    node.terminate()
    file.write_text("user app off\n" + USERS)
    node.launch()
    assert eventually(lambda: node.call("GET", "k"), "the node serves again", timeout=120) == b"v"
    assert "10000 users" in node.log() and node.call("ACL", "USERS") == [b"app", b"default"]
    assert node.call("ACL", "LIST")[0].startswith(b"user app off")


@pytest.mark.parametrize("source", ["set", "environment"])
def test_an_aclfile_outside_the_configuration_file_replaces_its_users(make_cluster, tmp_path, source):
    (file := tmp_path / "quorate.conf").write_text("user app off\nuser other on\n")
    (users := tmp_path / "users.acl").write_text("user app on >secret ~a:* +get\r\n")
    cluster = make_cluster()
    if source == "environment":
        cluster.environment = {"QUORATE_ACLFILE": str(users)}
    node = cluster.add("--config", str(file), *(["--set", f"aclfile={users}"] if source == "set" else []))
    eventually(lambda: node.call("SET", "k", "v"), "the node serves")
    assert node.call("ACL", "USERS") == [b"app", b"default", b"other"]
    assert node.call("ACL", "DRYRUN", "app", "GET", "a:1") == "OK"


def test_an_aclfile_on_the_command_line_is_the_only_source_of_its_users(make_cluster, tmp_path):
    (overridden := tmp_path / "old.acl").write_text("user former on nopass\n")
    (users := tmp_path / "users.acl").write_text("user app on >secret\n")
    (file := tmp_path / "quorate.conf").write_text(f"aclfile {overridden}\nuser inline on\nuser kept on\n")
    node = make_cluster().add("--config", str(file), "--set", f"aclfile={users}")
    eventually(lambda: node.call("SET", "k", "v"), "the node serves")
    assert node.call("ACL", "USERS") == [b"app", b"default", b"inline", b"kept"] and "old.acl is not read" in node.log()
    node.call("ACL", "DELUSER", "inline")
    node.call("CONFIG", "SET", "maxclients", 777)
    node.call("CONFIG", "REWRITE")
    assert "maxclients 777" in file.read_text() and re.findall(r"^user (\w+)", file.read_text(), re.M) == ["kept"]
    assert f"aclfile {overridden}\n" in file.read_text()


@pytest.mark.parametrize(
    ("name", "lines"),
    [
        ("quorate.conf", ["requirepass first", "user app on +get"]),
        ("quorate.toml", ['requirepass = "first"', 'user = ["app on +get"]']),
        ("quorate.toml", ['requirepass = "first"', 'user = "app on +get"']),
    ],
)
def test_config_rewrite_preserves_the_lines_that_an_aclfile_overrides(make_cluster, tmp_path, name, lines):
    (users := tmp_path / "users.acl").write_text("user app on >secret\nuser default on nopass ~* &* +@all\n")
    (file := tmp_path / name).write_text("\n".join(lines) + "\n")
    node = make_cluster().add("--config", str(file), "--set", f"aclfile={users}")
    eventually(lambda: node.call("ACL", "SETUSER", "added", "on"), "the node serves")
    node.call("CONFIG", "REWRITE")
    assert all(text in file.read_text() for text in (lines[0], "app on +get", "added on"))
