"""A script that needs another log is rolled back and runs again."""

import pytest
from support.cluster import eventually
from test_moving import settle

pytestmark = pytest.mark.slow_elections


@pytest.mark.parametrize("declared", [["a", "b"], ["a"]])
def test_a_rerouted_script_counts_its_hits_once(make_cluster, declared):
    node = make_cluster(["shards=4", "shard-logs=separate"]).start(1).nodes[0]
    eventually(lambda: node.call("QUORATE", "SLOTS", "OF", "a") != node.call("QUORATE", "SLOTS", "OF", "b"), "the keys are in two logs")
    settle(node)
    node.call("MSET", "a", 1, "b", 2)
    before = int(node.info("stats")["keyspace_hits"])
    assert node.call("EVAL", "return {redis.call('GET', 'a'), redis.call('GET', 'b')}", len(declared), *declared) == [b"1", b"2"]
    assert int(node.info("stats")["keyspace_hits"]) - before == 2
