"""Old values appear in INFO and in the metrics, and no log evicts live keys for them (R183, R201)."""

import re
import urllib.request

import pytest
from support.cluster import HTTP_OFFSET, eventually

MB = 1 << 20
OWNERS = {"lazy_free", "history", "read_snapshots", "snapshot_scans", "region_checkpoints", "forwarded_replies"}
OWNERS |= {"search_queries", "search_backlog", "excess_bookkeeping"}


def metrics(node):
    with urllib.request.urlopen(f"http://127.0.0.1:{node.port + HTTP_OFFSET}/metrics") as response:
        rows = re.findall(r'quorate_retained_memory_bytes\{.*owner="(\w+)".*\} (\S+)', response.read().decode())
    return {owner: float(value) for owner, value in rows}


@pytest.mark.parametrize(("owner", "keep"), [("read_snapshots", 0), ("history", 3600)])
def test_a_trimmed_list_evicts_nothing_in_any_log(make_cluster, owner, keep):
    settings = ["shards=2", "shard-logs=separate", "maxmemory=60mb", "maxmemory-policy=allkeys-lru", f"history-keep={keep}"]
    node = make_cluster(settings).start(1).nodes[0]
    eventually(lambda: node.status()["slots-to-move"] == 0, "both shards have their slots")
    with node.connect(timeout=60) as writer, node.connect(timeout=60) as reader:

        def fill():
            for _ in range(35):
                writer.call("RPUSH", "events", *["x" * 1000] * 1000)

        writer.pipeline([("SET", f"small:{n}", n) for n in range(100)])
        fill()
        reader.call("QUORATE", "SNAPSHOT")
        writer.call("LTRIM", "events", -1, -1)
        fill()
        eventually(lambda: 33 * MB < int(node.info("memory")[f"mem_{owner}"]) < 42 * MB, "INFO shows the old list")
        eventually(lambda: metrics(node).get(owner, 0) > 33 * MB, "the metrics show it")
        assert set(metrics(node)) == OWNERS
        assert (writer.call("DBSIZE"), reader.call("LLEN", "events")) == (101, 35_000)
