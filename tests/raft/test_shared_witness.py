"""A witness that votes in several groups."""

import itertools

import pytest
from support.cluster import eventually
from support.resp_client import as_map

pytestmark = [pytest.mark.slow_elections, pytest.mark.extended]


def test_the_writes_of_another_group_do_not_purge_what_a_data_node_lacks(make_cluster):
    small_log = ["follower-log-max=8mb", "snapshot-log-size=1mb", "segment-size=1mb", "log-keep-size=0"]
    cluster = make_cluster(["write-timeout=30000", "replace-after=0", *small_log]).start(2)
    witness = cluster.add("--role", "witness")
    cluster.wait_voters(3)
    for _ in range(2):
        cluster.add().wait_answers()
    first = cluster.node(1)
    first.call("CONFIG", "SET", "shard-placement", "spread", "shard-groups", 2)
    eventually(lambda: first.call("QUORATE", "SHARDS", 2, timeout=60), "there are two shards")

    def separate_groups():
        groups = [set(as_map(shard)["nodes"]) for shard in first.call("QUORATE", "SHARDS")]
        is_settled = len(groups) == 2 and all(len(group) == 3 for group in groups) and not first.status().get("slots-to-move")
        return is_settled and groups[0] & groups[1] == {witness.number} and groups

    groups = eventually(separate_groups, "the groups share only the witness", timeout=120)
    (failing, lagging), (client, _) = (map(cluster.node, sorted(group - {witness.number})) for group in groups)

    def key_in(shard):
        return next(key for key in map(str, itertools.count()) if client.call("QUORATE", "SLOTS", "OF", key) == shard)

    quiet, busy = key_in(0), key_in(1)
    lagging.terminate()
    for n in range(400):
        eventually(lambda n=n: client.call("SET", quiet, n, timeout=60), "one data node and the witness serve")
    for _ in range(160):
        eventually(lambda: client.call("SET", busy, "x" * 500_000, timeout=60), "the other group serves")

    failing.kill()
    lagging.launch()
    eventually(lambda: client.call("GET", quiet, timeout=60) == b"399", "it catches up from the witness", timeout=120)
