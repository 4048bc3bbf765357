"""The runbooks of docs/operations/active-active.md on real nodes. The simulated operator combines them with faults."""

import shutil

import pytest
from support.active_regions import LIBRARY, SECRET, group, merge, order, refused, states
from support.backups import run, warnings
from support.cluster import eventually, free_ports
from support.endpoints import is_ready
from support.group_runbooks import assert_connected, at, rejoin, replay
from support.resp_client import ErrorReply, as_map
from support.tls import settings
from support.two_regions import regions, start_regions

pytestmark = pytest.mark.slow_elections


@pytest.mark.parametrize("has_backup", [False, True], ids=["empty", "restored"])
def test_another_cluster_at_the_address_of_the_home_gets_no_commands(region, tmp_path, has_backup):
    east, west = region("east"), region("west")
    group(east, west)
    assert west.call("LOCK", "home:lock", 600_000)
    merge(east, west)
    east.kill()
    east.folder.rename(tmp_path / "lost")
    if has_backup:
        assert run("restore", tmp_path / "lost", "--data-dir", east.folder)[0] == 0
        (east.folder / "cluster-secret").unlink()
    east.launch().wait_answers()
    refused(west, "CLUSTERDOWN REGION", "LOCK", "home:other", 600_000)
    eventually(lambda: "not in the caller's group" in warnings(west), "the warning has the cause")
    order(west, "TAKEOVER", "east")
    east.call("FLUSHALL")
    rejoin(east, west)
    assert east.call("LOCK", "home:lock", 1000) is None
    assert_connected(east, west)


def test_a_recovered_region_is_no_member_and_saves_what_only_it_has(region):
    east, west = region("east"), region("west")
    group(east, west)
    west.call("INCR", "n")
    merge(east, west)
    west.link.cut()
    west.call("INCRBY", "n", 10)
    west.kill()
    assert run("recover", "--data-dir", west.folder, "--accept-loss", "--yes")[0] == 0
    west.launch()
    eventually(lambda: "is no member" in warnings(west) and not is_ready(west), "west reports that")
    refused(west, "CLUSTERDOWN REGION", "INCR", "n")
    west.link.heal()
    refused(west, "still list this one", "QUORATE", "REGION", "JOIN", at(east))
    order(east, "TAKEOVER", "west")
    rejoin(west, east)
    eventually(lambda: is_ready(west), "west is ready")
    assert west.call("GET", "n") == b"1"
    replay(west, east)
    assert_connected(east, west)
    assert west.call("GET", "n") == b"11"


def test_a_region_that_was_rolled_back_saves_its_new_writes(region, tmp_path):
    east, west = region("east"), region("west")
    group(east, west)
    west.terminate()
    shutil.copytree(west.folder, tmp_path / "volume")
    west.launch().wait_answers()
    west.call("SET", "old", 1)
    merge(east, west)
    west.kill()
    shutil.rmtree(west.folder)
    (tmp_path / "volume").rename(west.folder)
    for node in (east, west):
        node.link.cut()
    west.launch().wait_answers()
    west.call("SET", "new", 1)
    for node in (east, west):
        node.link.heal()
    eventually(lambda: "is no member" in warnings(west), "west learns of it")
    order(east, "TAKEOVER", "west")
    rejoin(west, east)
    replay(west, east)
    assert east.call("MGET", "old", "new") == [b"1", b"1"]


def test_a_removed_region_saves_the_writes_of_one_that_was_removed_with_it(region):
    east, west, north = region("east"), region("west"), region("north")
    group(east, west, north)
    east.terminate()
    north.call("INCR", "paid")
    assert north.call("QUORATE", "REGION", "WAIT", 1, 60_000, timeout=70) == 1
    north.kill()
    west.link.cut()
    east.launch().wait_answers()
    order(east, "TAKEOVER", "west", "north")
    west.link.heal()
    eventually(lambda: "was removed" in warnings(west), "west learns of it")
    rejoin(west, east)
    assert [file.name for file in west.folder.glob("lost-writes-*")] == ["lost-writes-1-of-north.resp"]
    replay(west, east)
    assert east.call("GET", "paid") == b"1"


def test_join_does_not_erase_keys_that_the_other_side_has_lost(region, tmp_path):
    east, west, empty = region("east"), region("west"), region("north")
    group(east, west)
    east.terminate()
    shutil.copytree(east.folder, tmp_path / "volume")
    east.launch().wait_answers()
    west.call("SET", "paid", 1)
    merge(east, west)
    east.kill()
    shutil.rmtree(east.folder)
    (tmp_path / "volume").rename(east.folder)
    for node in (east, west):
        node.link.cut()
    east.launch().wait_answers()
    order(east, "TAKEOVER", "west")
    for node in (east, west):
        node.link.heal()
    eventually(lambda: not is_ready(west), "west learns of it")
    for other in (east, empty):
        refused(west, "may erase the only copy", "QUORATE", "REGION", "JOIN", at(other))
    order(west, "LEAVE")
    assert west.call("GET", "paid") == b"1" and east.call("SET", "k", 1) == "OK"


def test_void_users_functions_and_confirmations_are_reported(region, tmp_path):
    (tmp_path / "node.conf").write_text("rename-command DEL REMOVE\n")
    east, west = region("east"), region("west")
    group(east, west)
    east.call("ACL", "SETUSER", "fired", "on", ">password")
    west.call("SET", "old", 1)
    merge(east, west)
    # A region that still hears the others folds its void writes, and then lacks the old value that the replay compares.
    for node in (east, west):
        node.link.cut()
    with east.connect(timeout=60) as c:
        c.pipeline([("FUNCTION", "LOAD", LIBRARY), ("ACL", "DELUSER", "fired"), ("DEL", "old")])
        order(west, "TAKEOVER", "east")
        west.link.heal()
        eventually(lambda: not is_ready(east), "east learns of it")
        assert order(east, "JOIN", at(west)).endswith(": fired")
        assert c.pipeline([("QUORATE", "REGION", "WAIT", 1, 50_000)] * 2) == [0, 0]
        east.link.heal()
        assert c.pipeline([("SET", "new", 1), ("QUORATE", "REGION", "WAIT", 1, 50_000)]) == ["OK", 1]
    west.terminate()
    west.args += ["--config", str(tmp_path / "node.conf")]
    west.launch().wait_answers()
    assert LIBRARY.encode() in (east.folder / "lost-writes-2-functions.resp").read_bytes()
    assert run("replay", east.folder / "lost-writes-1.resp", "--addr", at(west), "--rename-command", "del", "REMOVE")[0] == 0
    assert west.call("EXISTS", "old") == 0


def test_a_region_with_a_damaged_changeset_joins_with_force(region):
    east, west = region("east"), region("west")
    group(east, west)
    for node in (east, west):
        node.link.cut()
    west.call("SET", "void", "damaged")
    eventually(lambda: west.call("SAVE") and any(b"damaged" in file.read_bytes() for file in west.folder.glob("changesets/*")), "it is in a file")
    west.terminate()
    for file in west.folder.glob("changesets/*"):
        file.write_bytes(file.read_bytes().replace(b"damaged", b"DAMAGED"))
    order(east, "TAKEOVER", "west")
    west.launch().wait_answers()
    east.link.heal()
    eventually(lambda: not is_ready(west), "west learns of it")
    refused(west, "lacks some of the writes", "QUORATE", "REGION", "JOIN", at(east))
    assert order(west, "JOIN", at(east), "FORCE") == "OK"


def test_a_takeover_from_a_live_region_needs_force(region):
    east, west = region("east"), region("west")
    group(east, west)
    code, text = run("region", "TAKEOVER", "east", "--addr", at(west))
    assert code == 1 and "add FORCE" in text and is_ready(east), text
    assert run("region", "TAKEOVER", "east", "FORCE", "--addr", at(west))[0] == 0
    eventually(lambda: not is_ready(east), "east is not ready")
    rejoin(east, west)
    assert_connected(east, west)


def test_a_standby_has_the_same_status_and_takeover(make_cluster):
    (east,), (west,) = start_regions(make_cluster(), 1)
    eventually(lambda: states(east) == {"east": "self", "west": "connected"}, "the standby is connected")
    assert all({"role", "lag-ms", "backlog-bytes", "conflicts"} <= as_map(row).keys() for row in west.call("QUORATE", "REGION", "STATUS"))
    east.call("SET", "k", "v")
    with pytest.raises(ErrorReply):
        west.call("QUORATE", "REGION", "TAKEOVER", "east", timeout=60)
    order(west, "TAKEOVER", "east", "FORCE")
    assert regions(west)["west"]["role"] == "primary" and west.call("GET", "k") == b"v"


def test_deleted_keys_are_restored_in_all_regions(region, tmp_path):
    east, west = region("east"), region("west")
    group(east, west)
    east.call("MSET", *(word for n in range(20) for word in (f"k{n}", n)), "home:k", 1)
    merge(east, west)
    east.call("FLUSHALL")
    merge(east, west)
    west.terminate()
    shutil.copytree(west.folder, tmp_path / "past")
    west.launch().wait_answers()
    (line,) = (line for line in run("restore", tmp_path / "past", "--deletions")[1].splitlines() if "another region" in line)
    code, text = run("restore", tmp_path / "past", "--before", line.split()[0], "--into", at(east), "--match", "*")
    assert code == 0, text
    merge(east, west)
    assert west.call("DBSIZE") == 21


def test_regions_find_each_other_at_new_addresses(make_cluster):
    east, west = (make_cluster([SECRET, f"region={name}", "shard-logs=shared"]).start(1).nodes[0] for name in ("east", "west"))
    group(east, west)
    for moved in ([west], [east, west]):
        for node in moved:
            node.terminate()
        for node in moved:
            node.port = next(free_ports())
            node.launch().wait_answers()
        if east in moved:
            order(west, "JOIN", at(east))
        assert_connected(east, west)


def test_tls_a_password_and_a_new_secret_are_introduced_in_turn(make_cluster, certificates):
    nodes = east, west = tuple(make_cluster([SECRET, f"region={name}", "shard-logs=shared"]).start(1).nodes[0] for name in ("east", "west"))
    group(east, west)
    for node in nodes:
        node.terminate()
        node.args += settings(certificates, next(free_ports()))
        node.launch().wait_answers()
        assert_connected(*nodes)
        eventually(lambda node=node: ("offers TLS" in warnings(west)) == (node is east), "only a node without TLS warns")
    old, new = SECRET.split("=")[1], "the new secret of the regions"
    for secret, alternate in ((old, new), (new, old), (new, "")):
        for node in nodes:
            node.call("CONFIG", "SET", "region-secret", secret, "region-secret-alternate", alternate)
            assert_connected(*nodes)
    east.call("CONFIG", "SET", "requirepass", "secret")
    with west.connect(timeout=60) as client:
        eventually(lambda: client.call("AUTH", "secret"), "the password has arrived")
        assert client.call("INCR", "home:n") == 1
    refused(west, "NOAUTH", "GET", "k")


def test_join_names_the_access_control_that_it_replaces(region):
    east, west = region("east"), region("west")
    with west.connect(timeout=60) as admin:
        admin.call("ACL", "SETUSER", "app", "on", ">app")
        admin.call("CONFIG", "SET", "requirepass", "secret")
        admin.call("AUTH", "secret")
        refused(admin, "requires a password", "QUORATE", "REGION", "JOIN", at(east))
        refused(west, "NOAUTH", "GET", "k")
        assert admin.call("QUORATE", "REGION", "JOIN", at(east), "FORCE").endswith("have replaced these: app, default")
    west.terminate()
    west.args += ["--set", "requirepass=secret"]
    west.launch().wait_answers()
    eventually(lambda: "the group has none" in warnings(west), "the node warns of its ignored password")


def test_a_region_of_five_nodes_joins_with_a_password_and_renamed_commands(make_cluster, tmp_path):
    (tmp_path / "node.conf").write_text("requirepass secret\nrename-command DEL REMOVE\n")
    east, west = (make_cluster([SECRET, f"region={name}", "shard-logs=shared", "write-timeout=30000"]) for name in ("east", "west"))

    def call(node, *words):
        with node.connect(timeout=60) as client:
            client.call("AUTH", "secret")
            return client.call(*words)

    for cluster, size in ((east, 1), (west, 5)):
        for _ in range(size):
            node = cluster.add("--config", str(tmp_path / "node.conf"))
            eventually(lambda node=node: is_ready(node), "the node is ready")
    call(east.nodes[0], "SET", "k", "v")
    assert eventually(lambda: call(node, "QUORATE", "REGION", "JOIN", at(east.nodes[0])), "west joins") == "OK"
    assert eventually(lambda: call(node, "REMOVE", "k"), "the command is forwarded") == 1
    with pytest.raises(ErrorReply, match="unknown command"):
        call(node, "DEL", "k")
