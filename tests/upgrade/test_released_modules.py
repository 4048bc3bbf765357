"""Documents, filters, indexes, lost writes and backup chains of a release continue in this version. golden/make_modules.py made the archives."""

import pytest
from support.backups import run
from support.cluster import binary
from test_released_regions import start_regions

from test_released_patterns import SETTINGS, each_archive, restore, start, unpack  # isort: skip (it extends the path)

from make_modules import VECTORS, look, vector, wait_for_graph

pytestmark = pytest.mark.slow_elections


def assert_finds_vectors(node):
    def nearest(number):
        query = ("*=>[KNN 1 @v $q EF_RUNTIME 50]", "PARAMS", 2, "q", vector(number))
        return node.call("FT.SEARCH", "vectors", *query, "NOCONTENT", "TIMEOUT", 0, "DIALECT", 2)[1]

    wait_for_graph(node)
    assert sum(nearest(number) == b"v:%d" % number for number in range(0, VECTORS, VECTORS // 20)) >= 18


def resume(node, name, token):
    assert node.call("QACK", f"{name}:jobs", token) == 1
    assert node.call("QPOP", f"{name}:jobs", 60_000)[0][1:3] == [b"publish", b"album"]
    assert node.call("BF.MADD", f"{name}:bloom", "a", "z") == [0, 1]
    assert node.call("CF.DEL", f"{name}:cuckoo", "a") == 1
    node.call("JSON.NUMINCRBY", f"{name}:doc:2", "$.price", 100)
    assert node.call("FT.SEARCH", f"{name}:alias", "@price:[107 107]", "NOCONTENT") == [1, f"{name}:doc:2".encode()]


@each_archive("modules")
def test_modules_continue_before_and_after_the_version_is_raised(make_cluster, archive):
    cluster = make_cluster([*SETTINGS, "search-timeout=0"])
    facts = unpack(archive, cluster.folder)
    assert list(cluster.folder.glob("node1/graphs/*.hnsw"))
    start(cluster, facts)
    (node,) = cluster.nodes
    assert look(node) == facts["answers"]
    assert_finds_vectors(node)
    assert "loading the HNSW graph" in node.log()

    resume(node, "snapshot", facts["tokens"]["snapshot"])
    cluster.raise_level()
    resume(node, "log", facts["tokens"]["log"])

    before = look(node)
    node.call("SAVE", timeout=60)
    node.kill()
    assert look(node.restart()) == before
    assert_finds_vectors(node)


@each_archive("timelines/forked")
def test_a_lost_writes_file_is_replayed_once(make_cluster, archive):
    cluster = make_cluster(SETTINGS)
    facts = unpack(archive, cluster.folder)
    (file,) = cluster.folder.glob("node1/lost-writes-*.resp")
    east, west = start_regions(cluster, facts)
    for node in (west, east):
        node.wait_answers()
        assert look(node) == facts["answers"] and node.call("KEYS", "lost:*") == []

    for _ in range(2):
        code, output = run("replay", file, "--addr", f"{west.host}:{west.port}")
        assert code == 0, output
        assert west.call("MGET", "counter", "lost:string") == [b"125", b"east"]
        assert west.call("LRANGE", "lost:list", 0, -1) == [b"a", b"b"]
    assert west.call("HGET", "lost:hash", "field") == b"east"
    assert (west.call("JSON.GET", "lost:doc"), west.call("BF.EXISTS", "lost:bloom", "a")) == (b"[1]", 1)
    assert west.call("QPOP", "lost:jobs", 60_000)[0][1:3] == [b"first", b"mail"]


@each_archive("timelines/forked")
def test_the_backup_chain_of_each_timeline_is_restored(make_cluster, archive, tmp_path):
    facts = unpack(archive, tmp_path / "released")
    for (chain, replayed), values in zip(facts["chains"], ([b"105", b"east"], [b"120", None]), strict=True):
        cluster, source = make_cluster(SETTINGS), (tmp_path / "released" / "backups", "--cluster", chain)
        assert restore(binary(), *source, "--verify") == replayed
        assert restore(binary(), *source, "--data-dir", cluster.folder / "node1") == replayed
        node = cluster.add(join=False, settings=["shards=1"])
        node.wait_answers()
        assert node.call("MGET", "counter", "lost:string") == values
    assert look(node) == facts["answers"]
