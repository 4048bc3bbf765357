"""HNSW graphs in a real process: the cache file, memory limits, and a failure of the graph thread."""

import random
import shutil
import struct

import pytest
from support.cluster import eventually
from support.resp_client import ErrorReply, as_map

COUNT = 4000
DIMENSIONS = 4


def vector(seed, dimensions=DIMENSIONS):
    numbers = random.Random(seed)
    return struct.pack("<4f", *(numbers.random() for _ in range(4))) * (dimensions // 4)


def start(make_cluster, bug=None, settings=()):
    cluster = make_cluster(settings)
    cluster.environment |= {"QUORATE_INJECT_BUG": bug} if bug else {}
    node = cluster.start(1).nodes[0]
    if bug and "BREAKS ITS PROMISES" not in node.log():
        pytest.skip("this binary has no injected bugs")
    return node


def write(node, ids, version=0, dimensions=DIMENSIONS):
    with node.connect(60) as client:
        replies = client.pipeline([("HSET", f"d:{n}", "v", vector(version * COUNT + n, dimensions)) for n in ids])
    assert not any(isinstance(reply, ErrorReply) for reply in replies)


def create(node, dimensions=DIMENSIONS):
    options = f"TYPE FLOAT32 DIM {dimensions} DISTANCE_METRIC L2 M 5 EF_CONSTRUCTION 40".split()
    node.call("FT.CREATE", "i", "PREFIX", 1, "d:", "SCHEMA", "v", "VECTOR", "HNSW", len(options), *options)


def wait_for_graph(node):
    def is_built():
        info = as_map(node.call("FT.INFO", "i"))
        return int(info["num_docs"]) == COUNT and info["vectors_waiting"] == 0

    eventually(is_built, "all vectors are in the graph")


def build(node):
    create(node)
    write(node, range(COUNT))
    wait_for_graph(node)


def files(node):
    return list(node.folder.glob("graphs/*.hnsw"))


def recall(node):
    def nearest(seed, ef):
        query = ["FT.SEARCH", "i", f"*=>[KNN 10 @v $q EF_RUNTIME {ef}]", "PARAMS", 2, "q", vector(f"query {seed}")]
        return set(eventually(lambda: node.call(*query, "NOCONTENT", "TIMEOUT", 0, "DIALECT", 2), "a result")[1:])

    # A search that is as wide as the graph is exact.
    return sum(len(nearest(seed, 50) & nearest(seed, COUNT)) for seed in range(20)) / 200


def test_a_graph_survives_kills_and_index_rebuilds(make_cluster):
    node = start(make_cluster)
    build(node)
    # A node takes at least 74 bytes, and the file may lack 1/32 of them.
    [file] = eventually(lambda: [file for file in files(node) if file.stat().st_size > 74 * COUNT], "the graph is saved")
    assert file.stat().st_mode & 0o077 == 0
    node.kill()
    wait_for_graph(node.restart())
    assert "loading the HNSW graph" in node.log()
    node.call("SAVE")
    node.terminate()

    saved = file.stat().st_mtime_ns
    wait_for_graph(node.restart())
    node.call("FT.ALTER", "i", "SCHEMA", "ADD", "t", "TAG")
    assert recall(node) >= 0.95
    wait_for_graph(node)
    node.terminate()
    assert file.stat().st_mtime_ns == saved, "vectors were inserted again"

    stale = file.read_bytes()
    write(node.restart(), range(COUNT // 4), version=1)
    node.kill()
    file.write_bytes(stale)
    wait_for_graph(node.restart())
    assert recall(node) >= 0.95
    node.call("FT.DROPINDEX", "i")
    eventually(lambda: not files(node), "the file is removed")


@pytest.mark.parametrize("bug", [None, "GraphCacheSkipsChecksum"])
def test_a_damaged_file_only_costs_time(make_cluster, bug):
    node = start(make_cluster, bug)
    build(node)
    [file] = eventually(lambda: files(node), "the graph is saved")
    sound = file.read_bytes()
    # The file starts with the number and the size of the points, and the points.
    count, size = struct.unpack_from("<II", sound)
    moved = sound[:8] + b"".join(vector(f"damage {n}") for n in range(count)) + sound[8 + count * size :]
    for damaged in [moved] if bug else [moved, sound[: len(sound) // 2], b""]:
        node.kill()
        file.write_bytes(damaged)
        wait_for_graph(node.restart())
        assert (recall(node) >= 0.95) == (bug is None)
    assert node.log().count("cannot load the HNSW graph") == (0 if bug else 3)


def test_the_cache_makes_way_for_the_log_and_may_be_unwritable(make_cluster):
    node = start(make_cluster)
    build(node)
    eventually(lambda: files(node), "the graph is saved")
    node.call("CONFIG", "SET", "disk-free-min", 1 << 50)
    eventually(lambda: not files(node), "the file is removed")
    node.kill()
    (node.folder / "graphs").rename(node.folder / "unused")
    (node.folder / "graphs").write_text("not a directory")
    wait_for_graph(node.restart())
    eventually(lambda: "Not a directory" in node.log(), "a warning")
    assert recall(node) >= 0.95


def test_a_graph_of_an_abandoned_history_changes_no_result(make_cluster, tmp_path):
    node = start(make_cluster)
    create(node)
    node.kill()
    volume = shutil.copytree(node.folder, tmp_path / "volume")
    write(node.restart(), range(COUNT))
    eventually(lambda: [file for file in files(node) if file.stat().st_size > 74 * COUNT], "the graph is saved")
    node.kill()
    graphs = shutil.move(node.folder / "graphs", tmp_path / "graphs")

    # The same keys get other vectors in the same term.
    shutil.rmtree(node.folder)
    shutil.move(volume, node.folder)
    write(node.restart(), range(COUNT), version=1)
    node.kill()
    shutil.copytree(graphs, node.folder / "graphs", dirs_exist_ok=True)
    wait_for_graph(node.restart())
    assert "loading the HNSW graph" in node.log() and recall(node) >= 0.95


def test_a_panic_in_the_graph_thread_leaves_exact_search(make_cluster):
    node = start(make_cluster, "GraphPanics")
    build(node)
    eventually(lambda: "an HNSW graph has failed" in node.log(), "the failure is logged")
    write(node, range(100), version=1)
    assert recall(node) == 1
    node.terminate()
    node.log_path.write_text(node.log().replace("the graph thread has panicked at", "", 1))


def test_a_graph_counts_as_memory_and_eviction_ends(make_cluster):
    node, dimensions = start(make_cluster, settings=["maxmemory-policy=allkeys-random"]), 512
    copy_bytes = COUNT * dimensions * 4

    def counted():
        memory = node.info("memory")
        return int(memory["used_memory"]) - int(memory["mem_not_counted_for_evict"])

    write(node, range(COUNT), dimensions=dimensions)
    before = counted()
    create(node, dimensions=dimensions)
    wait_for_graph(node)
    assert 1.7 < (counted() - before) / copy_bytes < 2.7, "one copy for exact search, and one in the graph"
    # The keys have the third copy. If the graph did not count as shrinking, this would leave no key.
    limit = counted() - copy_bytes * 9 // 4
    node.call("CONFIG", "SET", "maxmemory", limit)
    eventually(lambda: counted() < limit + copy_bytes // 20, "eviction ends")
    assert COUNT // 6 < node.call("DBSIZE") < COUNT // 2
