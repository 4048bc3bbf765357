"""The released binary can parse the commands that an upgraded node nests in a log entry or sends in a query."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.cluster import eventually
from support.resp_client import as_map
from test_rolling_upgrade import released, released_level  # noqa: F401

pytestmark = [pytest.mark.slow_elections, pytest.mark.extended]
KEYS = [f"key{n}" for n in range(30)]


@pytest.fixture
def cluster(make_cluster, released, released_level):  # noqa: F811
    if released_level < 7:
        pytest.skip("the released version has no shared locks")
    cluster = make_cluster(["shards=3", "shard-logs=separate", "write-timeout=60000"])
    cluster.program = released
    first = cluster.start(3).nodes[0]
    eventually(lambda: first.status()["slots-to-move"] == 0, "all shards have their slots")
    return cluster


def switch(node, program):
    node.terminate()
    node.program = program
    node.restart()
    eventually(lambda: node.call("MGET", *KEYS), f"{node} serves all shards")


def increment_in_pipelines(node, rounds):
    with node.connect(timeout=60) as client:
        for value in range(1, rounds + 1):
            assert client.pipeline([("INCR", key) for key in KEYS]) == [value] * len(KEYS)


def assert_all_have(cluster, value):
    for node in cluster.nodes:
        assert [int(found or 0) for found in node.call("MGET", *KEYS, timeout=60)] == [value] * len(KEYS), node
    cluster.assert_digests_equal()


def test_released_replicas_apply_the_pipelines_of_an_upgraded_node(cluster):
    switch(cluster.nodes[1], None)
    increment_in_pipelines(cluster.nodes[1], 5)
    assert_all_have(cluster, 5)


def test_pipelines_survive_a_rollback(cluster, released):  # noqa: F811
    for node in cluster.nodes:
        switch(node, None)
    increment_in_pipelines(cluster.nodes[0], 5)
    for node in cluster.nodes:
        switch(node, released)
    assert_all_have(cluster, 5)


def test_released_leaders_answer_a_non_hosting_node_whose_write_has_met_a_lock(cluster):
    first = cluster.start(4).nodes[0]
    first.call("CONFIG", "SET", "shard-placement", "spread")

    def hosts():
        nodes = [as_map(row)["nodes"] for row in first.ask("QUORATE", "SHARDS")]
        return len(nodes[1]) == len(nodes[2]) == 3 and nodes[2]

    hosting = eventually(hosts, "the shards are spread", timeout=90)
    [upgraded] = [node for node in cluster.nodes if node.number not in hosting]
    switch(upgraded, None)
    end = time.monotonic() + 10

    def repeat(node, pipelines):
        with node.connect(timeout=90) as client:
            while time.monotonic() < end:
                for pipeline in pipelines:
                    client.pipeline(pipeline)

    increments = [("INCR", key) for key in KEYS[:6]]
    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(repeat, cluster.others(upgraded)[0], [[("MULTI",), *increments, ("EXEC",)]])]
        clients += [pool.submit(repeat, upgraded, [[command] for command in increments]) for _ in range(2)]
    assert all(node.alive for node in cluster.nodes)
    for client in clients:
        client.result()
