"""A majority is gone for good (R8): `quorate recover` looks at what is left, and makes a new cluster of it."""

import json
import shutil
import subprocess

import pytest
from support import compacted_log
from support.backups import run
from support.cluster import LOGS, PATIENCE, Node, binary
from support.disk_faults import DiskFault
from support.shards import grow

ENTRIES = 120


def recover(node, *args):
    """Runs `quorate recover` on the folder of a node; what it printed, and its exit code."""
    command = [binary(), "recover", "--data-dir", str(node.folder), *args]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)
    return done.stdout, done.stderr, done.returncode


def facts(node):
    out, err, code = recover(node, "--json")
    assert code == 0, err
    return json.loads(out)


def entries(found):
    """How many there are in all logs."""
    return sum(shard["last"]["index"] for shard in found["shards"] or [found])


def image(folder):
    """The content of all files but the lock, which names the process that had it last."""
    files = (path for path in sorted(folder.rglob("*")) if path.is_file() and path.name != "LOCK")
    return {path: path.read_bytes() for path in files}


def has_entries(node):
    return node.call("EXISTS", *(f"k:{n}" for n in range(ENTRIES))) == ENTRIES


@pytest.fixture
def stopped(cluster):
    """Three voters with the same data, all killed."""
    with cluster.leader().connect() as connection:
        for n in range(ENTRIES):
            assert connection.call("SET", f"k:{n}", "v" * 300) == "OK"
    cluster.wait_caught_up()
    for node in cluster.nodes:
        node.kill()
    return cluster


def damage_in_use(node):
    """Turns one bit around in the middle of what the newest used segment holds; the file and the place."""
    for path in sorted((node.folder / "log").glob("*.log"), reverse=True):
        content = bytearray(path.read_bytes())
        end = len(content.rstrip(b"\0"))
        if end > 10_000:
            content[end // 2] ^= 0x10
            path.write_bytes(content)
            return path
    raise AssertionError("no segment has entries")


@pytest.mark.extended
def test_a_look_says_what_is_there_and_changes_nothing(stopped):
    before = {node: image(node.folder) for node in stopped.nodes}
    for node in stopped.nodes:
        found = facts(node)
        assert found["node"] == node.number and found["sure"] and not found["clean"]
        assert found["voters"] == [[1, 2, 3]] and found["damage"] is None and found["new_cluster"] is None
        assert entries(found) >= ENTRIES
        out, err, code = recover(node)
        assert code == 0, err
        for word in (str(found["last"]["index"]), "Bring the other voters back first", "--accept-loss", found["cluster"]):
            assert word in out, out
    assert len({facts(node)["cluster"] for node in stopped.nodes}) == 1
    for node, content in before.items():
        assert image(node.folder) == content
    # The way that it recommends: all come back, nothing is lost.
    for node in stopped.nodes:
        node.launch()
    for node in stopped.nodes:
        node.wait_answers()
        assert has_entries(node)


def test_it_is_refused_where_it_would_do_harm_or_make_no_sense(cluster, tmp_path):
    node = cluster.nodes[0]
    _, err, code = recover(node, "--accept-loss", "--yes")
    assert code != 0 and "in use" in err, err
    node.terminate()
    before = image(node.folder)
    _, err, code = recover(node, "--accept-loss")
    assert code != 0 and "--node-id 1" in err, err
    _, err, code = recover(node, "--accept-loss", "--node-id", "2")
    assert code != 0 and "node 1" in err, err
    assert image(node.folder) == before
    node.restart()
    empty = tmp_path / "empty"
    empty.mkdir()
    for folder in (empty, tmp_path / "nowhere"):
        done = subprocess.run([binary(), "recover", "--data-dir", str(folder)], capture_output=True, text=True)
        assert done.returncode != 0 and "not the data directory" in done.stderr, done.stderr


def test_one_folder_of_three_becomes_a_cluster_that_others_join(stopped):
    survivor, old, lost = stopped.nodes
    # One folder is gone for good. The other turns up again when the new cluster serves.
    shutil.rmtree(lost.folder)
    cluster_before = facts(survivor)["cluster"]
    out, err, code = recover(survivor, "--accept-loss", "--node-id", "1", "--json")
    assert code == 0, err
    new = json.loads(out)["new_cluster"]
    assert new["cluster"] != cluster_before
    # Again, as after an interruption.
    _, err, code = recover(survivor, "--accept-loss", "--yes")
    assert code == 0, err
    found = facts(survivor)
    assert found["voters"] == [[1]] and [member["id"] for member in found["members"]] == [1]
    assert found["last"]["term"] > new["last"]["term"] and found["sure"]

    survivor.restart()
    assert survivor.roles() == {1: "leader"} and has_entries(survivor)
    assert survivor.call("SET", "after", "1") == "OK"

    old.launch()
    old.dies_with = 3
    assert old.process.wait(PATIENCE) == 3 and "continued without it" in old.log()
    assert set(survivor.roles()) == {1} and survivor.call("GET", "after") == b"1"
    shutil.rmtree(old.folder)
    stopped.nodes.remove(old)
    stopped.nodes.remove(lost)

    for _ in range(2):
        node = stopped.add()
        # Numbers that were in use in the old cluster are not given again.
        node.wait_answers()
        node.number = node.status()["id"]
        assert node.number > 3
    stopped.wait_voters(3)
    stopped.wait_caught_up()
    for node in stopped.nodes:
        assert has_entries(node) and node.call("GET", "after") == b"1"
    stopped.assert_digests_equal()
    # And it is a cluster like any other.
    leader = stopped.leader()
    leader.kill()
    assert stopped.leader(among=stopped.others(leader)).call("SET", "after", "2") == "OK"


def test_a_directory_on_which_no_node_could_start_is_not_recovered(make_cluster):
    node = make_cluster(compacted_log.SETTINGS).start(1).nodes[0]
    compacted_log.fill(node)
    node.terminate()
    assert "this directory is the only copy" in recover(node)[0]
    for path in node.folder.glob("snapshots/*.snap"):
        data = bytearray(path.read_bytes())
        data[-100] ^= 1
        path.write_bytes(data)
    before = image(node.folder)
    _, err, code = recover(node, "--accept-loss", "--yes")
    assert code == 1 and "nothing was changed" in err and "restore a backup" in err, err
    assert image(node.folder) == before


def test_a_damaged_log_is_reported_and_cut_only_if_asked(stopped):
    node = stopped.nodes[1]
    whole = entries(facts(node))
    path = damage_in_use(node)
    found = facts(node)
    assert not found["sure"] and found["damage"]["file"] == str(path) and found["damage"]["offset"] > 0
    assert entries(found) < whole
    out, _, _ = recover(node)
    assert "QUORATE NODE REMOVE 2" in out and str(path) in out and "--join" in out, out
    out, err, code = recover(node, "--accept-loss", "--yes")
    assert code == 0 and f"cut at {path}" in out, (out, err)
    assert facts(node)["damage"] is None
    node.restart()
    kept = node.call("EXISTS", *(f"k:{n}" for n in range(ENTRIES)))
    assert 0 < kept < ENTRIES
    assert all(node.call("EXISTS", f"k:{n}") == (1 if n < kept else 0) for n in range(ENTRIES)), "a prefix is kept"


@pytest.mark.separate_logs
def test_shards_go_on_from_a_cut_log_without_half_a_transaction(make_cluster):
    node = make_cluster().add("--shards", "4", join=False)
    node.wait_answers()
    keys = [f"k:{n}" for n in range(12)]
    for n in range(40):
        node.call("MSET", *(word for key in keys for word in (key, f"{n:0300}")))
    node.kill()
    damage_in_use(node)
    out, err, code = recover(node, "--accept-loss", "--yes", "--json")
    assert code == 0, err
    assert len(json.loads(out)["shards"]) == 4 and json.loads(out)["halved"] == []
    node.restart()
    (value,) = set(node.call("MGET", *keys))
    assert int(value) < 39 and node.call("DEL", *keys) == 12


@pytest.mark.separate_logs
def test_a_folder_goes_back_to_before_its_shards_and_gets_new_ones(make_cluster):
    node = make_cluster().add("--shards", "1", join=False)
    node.wait_answers()
    node.call("MSET", *(word for n in range(ENTRIES) for word in (f"k:{n}", n)))
    index, _ = node.digest()
    grow(node, 3)
    node.call("FLUSHALL")
    node.kill()
    _, err, code = recover(node, "--accept-loss", "--yes", "--before", f"{index + 1}:1")
    assert code == 0, err
    node.restart()
    assert has_entries(node) and len(node.call("QUORATE", "SHARDS")) == 1
    grow(node, 3)
    assert has_entries(node)


def test_a_copy_of_a_folder_goes_back_to_before_a_flushall(cluster, tmp_path):
    with cluster.leader().connect() as connection:
        for n in range(ENTRIES):
            assert connection.call("SET", f"k:{n}", "v") == "OK"
        if LOGS > 1:  # there, what is sent in one go is one transaction
            connection.call("SET", "last", "1")
        # In one go: what was acknowledged before the mistake may stand in the same entry.
        assert connection.pipeline([("SET", "last", "1"), ("FLUSHALL",), ("SET", "after", "1")]) == ["OK"] * 3
    cluster.wait_caught_up()
    node = cluster.others(cluster.leader())[0]
    node.terminate()
    past = Node(node.number, "127.0.0.1", next(cluster.ports), shutil.copytree(node.folder, tmp_path / "copy"), [])
    node.restart()

    out, err, code = recover(past, "--deletions", "--json")
    assert code == 0, err
    [deletion] = json.loads(out)["deletions"]
    assert "FLUSHALL" in deletion["command"] and deletion["user"] == "default"
    assert (deletion["keys_before"], deletion["keys_after"]) == (ENTRIES + 1, 0)
    point = deletion["point"]
    out, err, code = recover(past, "--deletions")
    assert code == 0 and point in out and "FLUSHALL" in out, (out, err)

    for wrong in ("999999999:1", point.split(":")[0] + ":99"):
        _, err, code = recover(past, "--accept-loss", "--yes", "--before", wrong)
        assert code != 0 and wrong.split(":")[0] in err, err
    for _ in range(2):  # the second time as after an interruption
        _, err, code = recover(past, "--accept-loss", "--yes", "--before", point)
        assert code == 0, err
    try:
        past.restart()
        assert has_entries(past) and past.call("GET", "last") == b"1" and past.call("GET", "after") is None
        assert past.call("SET", "more", "1") == "OK"
    finally:
        past.kill()
    # The cluster that it came from notices nothing.
    assert cluster.leader().call("DBSIZE") == 1


@pytest.mark.extended
def test_only_the_same_recovery_continues_with_the_directory_of_an_interrupted_one(make_cluster, tmp_path):
    (node,) = make_cluster().start(1).nodes
    with node.connect() as connection:
        connection.pipeline([("SET", f"k:{n}", "v") for n in range(ENTRIES)])
        connection.call("FLUSHALL")
    node.terminate()
    point = json.loads(recover(node, "--deletions", "--json")[0])["deletions"][0]["point"]

    # The recovery stops when it removes the snapshots.
    fault = DiskFault(node)
    fault.fail_fsyncs(node.folder / "snapshots")
    line = ("recover", "--data-dir", node.folder, "--accept-loss", "--yes")
    assert "did not finish" in run(*line, "--before", point, environment=fault.environment)[1]
    fault.heal()

    for other in (
        line,
        ("server", "--data-dir", node.folder, "--listen", f"{node.host}:{node.port}"),
        ("restore", node.folder, "--data-dir", tmp_path / "restored"),
    ):
        code, text = run(*other)
        assert code != 0 and f"with --before {point}" in text and "dropped-1" in text, text
    assert run(*line, "--before", point)[0] == 0
    node.restart()
    assert has_entries(node)


@pytest.mark.extended
def test_a_repeated_recovery_keeps_the_writes_of_a_release_that_has_ignored_the_marker(make_cluster):
    (node,) = make_cluster().start(1).nodes
    node.call("MSET", *(word for n in range(ENTRIES) for word in (f"k:{n}", "v")))
    node.call("FLUSHALL")
    node.terminate()
    point = json.loads(recover(node, "--deletions", "--json")[0])["deletions"][0]["point"]
    line = ("recover", "--data-dir", node.folder, "--accept-loss", "--yes", "--before", point)
    assert run(*line)[0] == 0

    node.restart()
    node.call("SET", "later", "written beside the marker")
    node.terminate()
    (node.folder / "recovering").write_text(f"dropped-1 {point}\n")

    code, text = run(*line)
    assert code == 0 and "dropped-2" in text, text
    assert any(b"written beside the marker" in file.read_bytes() for file in (node.folder / "dropped-2").rglob("*") if file.is_file())
