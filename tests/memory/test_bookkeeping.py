"""The replicated state beside the keys respects `maxmemory`, and leaves the keys their memory (R215)."""

import pytest
from support.cluster import eventually

MB = 1 << 20
KEYS = 1000
PADDING = "x" * 30_000


@pytest.mark.parametrize("shards", [1, 2])
def test_bookkeeping_evicts_no_keys(make_cluster, shards):
    settings = [f"shards={shards}", "shard-logs=separate", f"maxmemory={8 * shards}mb", "maxmemory-policy=allkeys-lru"]
    node = make_cluster(settings).start(1).nodes[0]
    eventually(lambda: node.status()["slots-to-move"] == 0, "all shards have their slots")
    with node.connect(timeout=60) as client:
        client.pipeline([("SET", n, "cached") for n in range(KEYS)])

        def refusals(commands):
            return [str(reply) for command in commands for reply in client.pipeline([command]) if isinstance(reply, Exception)]

        assert refusals(("EVAL", f"return '{n}{PADDING}' and 1", 0) for n in range(200)) == []
        for errors in (
            refusals(("SCRIPT", "LOAD", f"return {n} --{PADDING}") for n in range(100)),
            refusals(("ACL", "SETUSER", f"user{n}", f"~{PADDING}") for n in range(100)),
        ):
            assert 0 < len(errors) < 100 and all("share of maxmemory" in error for error in errors)

        memory = node.info("memory")
        assert int(memory["mem_bookkeeping"]) > 4 * MB and int(memory["mem_excess_bookkeeping"]) > 0
        assert client.call("SET", "new", "value") == "OK"
        assert client.call("DBSIZE") == KEYS + 1
