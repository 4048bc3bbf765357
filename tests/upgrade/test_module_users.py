"""JSON, filters and search appear when the cluster version is raised, and the users of a released version follow their rules for them."""

from support.cluster import binary, eventually
from support.resp_client import as_map
from test_released_patterns import GOLDEN, SETTINGS, restore, unpack


def modules(node):
    listed = node.call("MODULE", "LIST")
    assert as_map(node.call("HELLO", 2))["modules"] == listed
    assert node.call("INFO", "modules").count(b"module:name=") == len(listed)
    assert bool(node.call("COMMAND", "INFO", "json.set")[0]) == bool(listed)
    return [module[1] for module in listed]


def may(node, user, line):
    return "permissions" not in str(node.call("ACL", "DRYRUN", user, *line.split()))


def test_modules_and_their_rules_begin_with_the_upgrade(make_cluster, tmp_path):
    cluster, config = make_cluster(SETTINGS), tmp_path / "quorate.conf"
    unpack(GOLDEN / "b60eeed/backups/one.tar.xz", tmp_path)
    restore(binary(), tmp_path / "backups", "--data-dir", cluster.folder / "node1")
    config.write_text("user plain on nopass ~* +@all\n")
    node = cluster.add("--config", str(config), join=False)
    node.wait_answers()
    node.call("ACL", "SETUSER", "plain", "on", "nopass", "~*", "+@all")
    node.terminate()
    node.restart()
    config.write_text("user plain on nopass ~* +@all -@json\n")
    node.terminate()
    node.restart()
    assert modules(node) == []
    with node.connect() as c:
        assert str(c.pipeline([("MULTI",), ("SET", "half", 1), ("JSON.SET", "j", "$", 1), ("EXEC",)])[-1]).startswith("EXECABORT")

    cluster.raise_level()
    assert sorted(modules(node)) == [b"ReJSON", b"bf", b"search"]
    eventually(lambda: not may(node, "plain", "JSON.GET j"), "the configured rule applies")
    assert may(node, "plain", "BF.ADD j a")
    for line, allowed in {"GET j": True, "JSON.GET j": True, "CF.ADD app:j a": True, "JSON.SET j $ 1": False, "FLUSHALL": False}.items():
        assert may(node, "watcher", line) == allowed, line
