"""Queues, locks, sessions and captures of a released version continue in this one, also at the next level.

golden/make_patterns.py made the archives, and describes them.
"""

import itertools
import json
import sys
from pathlib import Path

import pytest
from golden_archive import extract
from support.cluster import binary, eventually, is_free
from support.resp_client import as_map

GOLDEN = Path(__file__).parent.parent / "golden"
sys.path.insert(0, str(GOLDEN))

import patterns  # noqa: E402
import workflows  # noqa: E402
from make import PORT  # noqa: E402
from make_patterns import SETTINGS, Origin, restore  # noqa: E402

# These take long, or have the same formats as other archives.
EXTENDED = [
    f"{release}-{name}"
    for release in ("b60eeed", "a73f3298")
    for name in ("shards-spread", "shards-four", "shards-groups", "backups-one", "regions-rejoined")
]


def each_archive(*globs, release="*"):
    paths = sorted(path for glob in globs for path in GOLDEN.glob(f"{release}/{glob}.tar.xz"))
    assert paths, globs
    names = {path: "-".join(path.relative_to(GOLDEN).parts).partition(".")[0] for path in paths}
    # An archive has fixed addresses, so its tests run in one worker.
    marks = {name: [pytest.mark.xdist_group(name)] + [pytest.mark.extended] * (name in EXTENDED) for name in names.values()}
    return pytest.mark.parametrize("archive", [pytest.param(path, id=name, marks=marks[name]) for path, name in names.items()])


def unpack(archive, directory):
    extract(archive, directory)
    return json.loads((directory / "facts.json").read_text())


def start(cluster, facts, *settings):
    cluster.ports = itertools.repeat(PORT)
    for host in facts["hosts"]:
        eventually(lambda: is_free(PORT, host), f"{host}:{PORT} is free")
        cluster.add(host=host, settings=[*facts["settings"], *settings])
    for node in cluster.nodes:
        node.wait_answers()
    cluster.wait_voters(min(len(cluster.nodes), 3))


def assert_intact(node, facts):
    assert patterns.look(node) == {"keys": facts["keys"], "users": facts["users"]}


def resume(node, facts, suffix=""):
    for name, held in facts["held"].items():
        if name.endswith(suffix):
            patterns.resume(node, name, held)
    for name, held in facts.get("flows", {}).items():
        if name.endswith(suffix):
            workflows.resume(node, name, held)


def merge_logs(node):
    """A cluster with four logs keeps them after the upgrade, until the operator merges them."""

    def settled():
        eventually(lambda: node.status()["slots-to-move"] == 0, "all has moved", timeout=120)
        shards = [as_map(shard) for shard in node.call("QUORATE", "SHARDS")]
        return [shard["log"] for shard in shards], [shard["slots"] for shard in shards]

    node.call("CONFIG", "SET", "move-rate", "1gb", "move-value-max", "64mb", timeout=60)
    logs, slots = settled()
    assert (node.call("CONFIG", "GET", "shard-logs")[1], logs) == (b"separate", [0, 1, 2, 3])
    node.call("CONFIG", "SET", "shard-logs", "shared", timeout=60)
    assert settled() == ([0] * 4, slots)


@each_archive("patterns", "shards/*")
def test_work_continues_before_and_after_the_level_is_raised(make_cluster, archive):
    cluster = make_cluster(SETTINGS)
    cluster.environment["QUORATE_SHARD_LOGS"] = None
    facts = unpack(archive, cluster.folder)
    # From the first entry on. A node of a spread cluster has only some of the logs, and cannot be replayed alone.
    if "replayed" in facts:
        assert restore(binary(), cluster.folder / "node1") == facts["replayed"], "effects or replies of a released level have changed"
    start(cluster, facts)
    first, last = cluster.nodes[0], cluster.nodes[-1]
    assert_intact(last, facts)
    if "history" in facts:
        assert workflows.history(last) == facts["history"]
    resume(first, facts, "before")
    cluster.raise_level()
    if archive.name.startswith("four"):
        merge_logs(last)
    resume(last, facts, "after")
    eventually(lambda: len({node.full_digest() for node in cluster.nodes}) == 1, "all nodes have the same contents")
    # A snapshot of the new level holds what the old one has left.
    before = patterns.look(last, "app:snapshot-after:*")
    last.call("SAVE", timeout=60)
    last.kill()
    assert patterns.look(last.restart(), "app:snapshot-after:*") == before


@each_archive("backups/*")
def test_a_backup_and_its_log_are_restored(make_cluster, archive, tmp_path):
    facts, cluster = unpack(archive, tmp_path), make_cluster(SETTINGS)
    # The first begins with the oldest backup, and the second with the newest one.
    assert restore(binary(), tmp_path / "backups", "--verify") == facts["replayed"]
    assert restore(binary(), tmp_path / "backups", "--data-dir", cluster.folder / "node1") == facts["replayed"]
    node = cluster.add(join=False)
    node.wait_answers()
    shards = int(facts["settings"][0].removeprefix("shards="))
    eventually(lambda: len(node.call("QUORATE", "SHARDS")) == shards and not node.status().get("slots-to-move"), "the shards are back", timeout=120)
    assert_intact(node, facts)
    resume(node, facts, "before")
    cluster.raise_level()
    resume(node, facts, "after")


def has_unfinished_jobs(node, queue):
    counts = as_map(node.call("QINFO", queue) or [])
    return any(counts.get(state) for state in ("waiting", "delayed", "taken"))


@each_archive("poisoned/*")
def test_a_directory_that_crashed_the_released_version_starts(make_cluster, archive):
    cluster = make_cluster(SETTINGS)
    facts = unpack(archive, cluster.folder)
    has_origin = archive.name.startswith("origin")
    with Origin() as origin:
        start(cluster, facts, *[origin.setting] * has_origin)
        (node,) = cluster.nodes
        assert_intact(node, facts)
        resume(node, facts)
        assert node.call("SET", "member:10", "Di") == "OK"
        if has_origin:
            eventually(lambda: origin.values.get("/m/10") == b"Di", "the write behind the bad job reaches the origin")
            # The bad job is still held by the process that crashed. A new leader takes it again within ten seconds.
            eventually(lambda: not has_unfinished_jobs(node, "origin:member:"), "the bad job is given up")
        node.kill()
        assert node.restart().call("GET", "member:10") == b"Di"
        cluster.raise_level()
        assert node.call("INCR", "counter") == 1


@each_archive("poisoned/origin")
def test_writes_for_an_origin_are_replayed_to_the_same_digest(archive, tmp_path):
    facts = unpack(archive, tmp_path)
    assert restore(binary(), tmp_path / "node1") == facts["replayed"]
