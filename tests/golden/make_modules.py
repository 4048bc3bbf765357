"""Makes the archives of a release (cluster version 8 or later) that tests/upgrade/test_released_modules.py opens. `make golden` runs it.

    QUORATE_RELEASED=/path/to/that/quorate .venv/bin/python tests/golden/make_modules.py a73f3298 [modules|forked]

| in tests/golden/VERSION/ | holds |
|---|---|
| modules.tar.xz | a node with documents, filters, indexes, a saved graph and jobs; crates/server/tests/released.rs replays it, too |
| timelines/forked.tar.xz | two regions after a takeover, the lost-writes file of east, and the continuous backups of both timelines |
"""

import os
import random
import re
import shlex
import struct
import subprocess
import sys
from pathlib import Path
from typing import Any

from make import HERE, digests, pack  # isort: skip (it puts tests/ on the path)

from make_patterns import host_of, released_cluster, restore
from make_regions import SETTINGS, region, replicate
from patterns import DAY_MS
from support.cluster import eventually
from support.resp_client import as_map
from support.variety import text

VECTORS = 4000
# One set of keys is in a snapshot, and the other in the log behind it.
SETS = ["snapshot", "log"]
# In these lines, % stands for the name of a set.
WRITES = [
    """JSON.SET %:doc:1 $ '{"name":"red shoes","price":19.5,"tags":["a","b"],"stock":{"n":3,"open":true,"note":null}}'""",
    """JSON.MSET %:doc:2 $ '{"name":"blue café","price":7,"tags":[]}' %:items $ '[{"id":1,"n":1},{"id":2,"n":1e3},{"id":3}]'""",
    "JSON.NUMINCRBY %:items '$[?(@.id==1)].n' 4",
    "JSON.DEL %:items '$[?(@.id>2)]'",
    """JSON.ARRAPPEND %:doc:2 $.tags '"b"'""",
    """JSON.MERGE %:doc:1 $.stock '{"note":null,"shelf":4}'""",
    "JSON.TOGGLE %:doc:1 $..open",
    "BF.RESERVE %:bloom 0.001 4 EXPANSION 2",
    "BF.MADD %:bloom a b c d e f g h i j",
    "CF.RESERVE %:cuckoo 64 BUCKETSIZE 2",
    "CF.INSERT %:cuckoo ITEMS a a b c",
    "CF.DEL %:cuckoo b",
    "FT.CREATE %:index ON JSON PREFIX 1 %:doc: SCHEMA $.name AS name TEXT $.price AS price NUMERIC SORTABLE",
    "FT.ALTER %:index SCHEMA ADD $.tags[*] AS tags TAG",
    "FT.ALIASADD %:alias %:index",
    "QADD %:jobs photo ID resize TASK resize TRIES 3 BACKOFF 100 WITHUID",
    "QADD %:jobs album ID publish TASK publish AFTER resize",
]
READS = [
    "JSON.MGET %:doc:1 %:doc:2 %:items $",
    "BF.MEXISTS %:bloom a j z",
    "BF.INFO %:bloom FILTERS",
    "CF.MEXISTS %:cuckoo a b c",
    "CF.COUNT %:cuckoo a",
    "FT.SEARCH %:alias @tags:{b} SORTBY price NOCONTENT",
    "FT.SEARCH %:index 'shoe @price:[10 20]' NOCONTENT",
]
# Of these keys, the new timeline changes only the counter.
LOST_WRITES = [
    "INCRBY counter 5",
    "SET lost:string east",
    "RPUSH lost:list a b",
    "HSET lost:hash field east",
    "JSON.SET lost:doc $ [1]",
    "BF.ADD lost:bloom a",
    "QADD lost:jobs mail ID first",
]


def send(node: Any, lines: list[str], name: str = "") -> list[Any]:
    return [text(node.call(*shlex.split(line.replace("%", name)), timeout=60)) for line in lines]


def fill(node: Any, name: str) -> int:
    """Writes the set `name`. Returns the token of its started job."""
    send(node, WRITES, name)
    token: int = node.call("QPOP", f"{name}:jobs", DAY_MS, "REQUEST", 1)[0][0]
    assert node.call("QSTART", f"{name}:jobs", DAY_MS, token) == [1]
    return token


def look(node: Any) -> Any:
    return eventually(lambda: [send(node, READS, name) for name in SETS], "the indexes are built")


def vector(number: int) -> bytes:
    return struct.pack("<4f", *random.Random(number).sample(range(256), 4))


def wait_for_graph(node: Any) -> None:
    def is_built() -> bool:
        info = as_map(node.call("FT.INFO", "vectors"))
        return (int(info["num_docs"]), info["vectors_waiting"]) == (VECTORS, 0)

    eventually(is_built, "all vectors are in the graph", timeout=120)


def make_modules(subnet: int) -> None:
    with released_cluster(subnet, 1, SETTINGS) as cluster:
        node = cluster.nodes[0]
        send(node, ["FT.CREATE vectors PREFIX 1 v: SCHEMA v VECTOR HNSW 10 TYPE FLOAT32 DIM 4 DISTANCE_METRIC L2 M 5 EF_CONSTRUCTION 40"])
        with node.connect(timeout=60) as client:
            client.pipeline([("HSET", f"v:{number}", "v", vector(number)) for number in range(VECTORS)])
        wait_for_graph(node)

        tokens = {"snapshot": fill(node, "snapshot")}
        node.call("SAVE", timeout=60)
        tokens["log"] = fill(node, "log")
        eventually(lambda: list(node.folder.glob("graphs/*.hnsw")), "the graph is saved", timeout=120)

        facts = {"hosts": [node.host], "settings": SETTINGS, "tokens": tokens, "answers": look(node)}
        facts["digest"], facts["full digest"] = eventually(lambda: digests(node), "no entry between two digests")
        node.terminate()
        pack(cluster.folder, facts, HERE / sys.argv[1] / "modules.tar.xz")


def wait_for_backup(node: Any) -> None:
    """Returns when all acknowledged writes can be restored."""
    now_ms = (int(node.call("TIME")[0]) + 1) * 1000
    eventually(lambda: (node.status()["backups-complete-ms"] or 0) > now_ms, "everything is saved", timeout=120)


def chains_in(backups: Path) -> list[str]:
    """The IDs for `--cluster`, the earlier timeline first."""
    refusal = subprocess.run([os.environ["QUORATE_RELEASED"], "restore", backups], capture_output=True, text=True).stderr
    later, earlier = re.findall(r"--cluster (\w{16})", refusal)
    return [earlier, later]


def make_forked(subnet: int) -> None:
    with released_cluster(subnet, 1, [*SETTINGS, "region=east"]) as cluster:
        cluster.settings.remove("region=east")
        east, west = cluster.nodes[0], cluster.add("--region", "west", host=host_of(subnet, 2))
        west.wait_answers()
        backups = cluster.folder / "backups"
        backups.mkdir()
        fill(east, "snapshot")
        east.call("CONFIG", "SET", "backup-to", str(backups))
        wait_for_backup(east)
        east.call("SET", "counter", 100)
        replicate(east)

        west.kill()
        send(east, LOST_WRITES)
        wait_for_backup(east)
        east.kill()

        region(west.launch(), "TAKEOVER", "east")
        west.wait_answers()
        wait_for_backup(west)
        west.call("INCRBY", "counter", 20)
        fill(west, "log")
        wait_for_backup(west)
        # The tests unpack the archive in another directory.
        west.call("CONFIG", "SET", "backup-to", "")
        east.restart()
        replicate(west)

        facts = {"hosts": [east.host, west.host], "answers": look(west)}
        cluster.close()
        facts["chains"] = [[chain, restore(cluster.program, backups, "--cluster", chain, "--verify")] for chain in chains_in(backups)]
        pack(cluster.folder, facts, HERE / sys.argv[1] / "timelines" / "forked.tar.xz")


def main() -> None:
    for subnet, (name, make) in enumerate({"modules": make_modules, "forked": make_forked}.items(), 30):
        if name in sys.argv[2:] or not sys.argv[2:]:
            make(subnet)


if __name__ == "__main__":
    main()
