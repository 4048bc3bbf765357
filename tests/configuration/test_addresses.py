"""Every subcommand takes the same addresses and logins, and no message shows a password."""

import subprocess

import pytest
from support.cluster import SLOW_ELECTIONS, Cluster, binary, eventually

PASSWORD = "hun/ter@2"


def quorate(*line):
    done = subprocess.run([binary(), *map(str, line)], capture_output=True, text=True, timeout=60)
    text = done.stdout + done.stderr
    assert "hun" + "/ter" not in text and "hun%2Fter" not in text, text
    return done.returncode, text


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """Its default user is off."""
    with Cluster(tmp_path_factory.mktemp("addresses"), SLOW_ELECTIONS) as cluster:
        (node,) = cluster.start(1).nodes
        with node.connect() as connection:
            connection.call("SET", "k", "v")
            connection.call("ACL", "SETUSER", "ops", "on", f">{PASSWORD}", "~*", "&*", "+@all")
            connection.call("ACL", "SETUSER", "default", "off")
        yield node


def url(node, tail=""):
    return f"redis://ops:hun%2Fter%402@127.0.0.1:{node.port}{tail}"


@pytest.mark.parametrize("form", ["url", "unescaped", "options"])
def test_every_subcommand_takes_every_form(node, tmp_path, form):
    login = {
        "url": [url(node, "/0")],
        "unescaped": [f"redis://ops:{PASSWORD}@localhost:{node.port}"],
        "options": [f"127.0.0.1:{node.port}", "--user", "ops", "--password", PASSWORD],
    }[form]
    for line, wanted in (
        (["status", "--addr"], "leader  up"),
        (["check", "--addr"], "is ready"),
        (["upgrade", "--addr"], "level"),
        (["backup", "--to", tmp_path / "backups", "--addr"], "everything"),
        (["restore", tmp_path / "backups", "--match", "k", "--into"], "1 exist"),
        (["export", tmp_path / "dump.rdb", "--addr"], "1 keys"),
        (["import", tmp_path / "dump.rdb", "--merge", "--into"], "0 differences"),
    ):
        assert wanted in quorate(*line, *login)[1], line


def test_the_proxy_takes_a_url(node, make_cluster):
    port = next(make_cluster().ports)
    line = [binary(), "proxy", "--listen", f"127.0.0.1:{port}", "--cluster", url(node)]
    with subprocess.Popen(line, stderr=subprocess.DEVNULL) as proxy:
        try:
            through = url(node).replace(str(node.port), str(port))
            eventually(lambda: quorate("status", "--addr", through)[0] == 0, "the proxy serves")
        finally:
            proxy.kill()


def test_a_url_names_a_database_only_if_the_others_are_empty(node, tmp_path):
    assert quorate("compare", url(node, "/0"), url(node))[0] == 0
    code, text = quorate("compare", url(node, "/3"), url(node))
    assert code and "also has keys in db0" in text
    code, text = quorate("import", tmp_path / "dump.rdb", "--into", url(node, "/3"))
    assert code and "remove /3" in text


def test_a_url_in_the_wrong_place_is_shown_without_its_password(node):
    for line in (["status", url(node)], ["restore", url(node)], ["restore", ".", "--time", url(node)], ["server", "--listen", url(node)]):
        code, text = quorate(*line)
        assert code and "redis://***@127.0.0.1" in text, text
