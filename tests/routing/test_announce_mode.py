"""With `announce-mode standalone`, every node answers an application's probes as one standalone Redis does."""

import contextlib

import pytest
from support.cluster import eventually
from support.resp_client import ErrorReply, as_map
from support.transfer import Beside, addr, quorate

pytestmark = pytest.mark.slow_elections

CLUSTER_COMMANDS = ["CLUSTER INFO", "CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER NODES", "CLUSTER MYID", "CLUSTER KEYSLOT k", "CLUSTER HELP",
                    "CLUSTER FAILOVER", "CLUSTER COUNTKEYSINSLOT 1", "ASKING"]


@pytest.fixture
def beside(tmp_path):
    with contextlib.closing(Beside(tmp_path)) as processes:
        yield processes


def info(connection):
    return dict(line.split(":", 1) for line in connection.call("INFO").decode().splitlines() if ":" in line)


def probe(server):
    with server.connect() as c:
        refusals = [str(reply) for reply in c.pipeline([line.split() for line in CLUSTER_COMMANDS])]
        queued = c.pipeline([("MULTI",), ("CLUSTER", "INFO"), ("EXEC",)])
        fields, hello, (role, _, replicas) = info(c), as_map(c.call("HELLO", 2)), c.call("ROLE")
        return {
            "CLUSTER": refusals,
            "in MULTI": [queued[1], str(queued[2][0])],
            "INFO": [fields.get(name) for name in ("redis_mode", "cluster_enabled", "role", "connected_slaves", "slave0", "master_host")],
            "in a script": b"cluster_enabled:0" in c.call("EVAL", "return redis.call('INFO', 'cluster')", 0),
            "CLUSTER in a script": c.call("EVAL", "return redis.pcall('CLUSTER', 'INFO').err", 0),
            "HELLO": [hello["mode"], hello["role"]],
            "ROLE": [role, replicas],
            "keys of two slots": c.pipeline([("MSET", "a", 1, "b", 2), ("DEL", "a", "b")]),
        }


@pytest.mark.parametrize("settings", [[], ["shards=3", "cluster-enabled=yes"]], ids=["default", "cluster-enabled"])
def test_every_node_answers_as_a_standalone_redis(make_cluster, beside, settings):
    cluster = make_cluster(settings).start(3)
    expected, leader = probe(beside.redis()), cluster.leader()
    assert leader.call("CLUSTER", "SLOTS"), "the default serves cluster clients"

    leader.call("CONFIG", "SET", "announce-mode", "standalone")
    cluster.wait_caught_up()
    for node in cluster.nodes:
        assert probe(node) == expected
        assert len(node.call("QUORATE", "STATUS", "NODES").splitlines()) == 3
    assert addr(leader) in quorate("status", "--addr", addr(leader))

    with leader.connect() as c:
        c.call("QUORATE", "REDIRECT", "ON")
        assert c.call("CLUSTER", "SLOTS"), "a client that asks for redirects gets the slot map"
    leader.call("CONFIG", "SET", "announce-mode", "auto")
    assert leader.call("CLUSTER", "SLOTS")


def test_a_replica_without_data_lacks_the_offset_of_its_master(make_cluster):
    node = make_cluster(["announce-mode=standalone"]).start(1).nodes[0]
    with node.connect() as replica:
        replica.send("PSYNC", "?", -1)
        eventually(lambda: "slave0" in node.info("replication"), "the replica is listed")
        fields = node.info("replication")
    assert ",offset=0," in fields["slave0"] and int(fields["master_repl_offset"]) > 0


def test_a_redis_replica_is_the_only_replica_that_is_listed(make_cluster, beside):
    node = make_cluster(["announce-mode=standalone"]).start(2).nodes[0]
    node.call("SET", "k", "v" * 1000)
    replica = beside.redis("valkey").follow(node)
    eventually(lambda: "state=online" in node.info("replication")["slave0"], "the replica is online")
    assert node.info("replication")["connected_slaves"] == "1"
    assert [int(port) for _, port, _ in node.call("ROLE")[2]] == [replica.address[1]]

    def is_confirmed():
        fields = node.info("replication")
        return int(fields["master_repl_offset"]) > 100_000 and f",offset={fields['master_repl_offset']}," in fields["slave0"]

    node.call("SET", "k", "v" * 100_000)
    eventually(is_confirmed, "the offset of the replica reaches that of its master")
    stats = node.info("stats")
    assert stats["sync_full"] == "1" and int(stats["total_net_repl_output_bytes"]) > 0
    with pytest.raises(ErrorReply, match="cluster support disabled"):
        node.call("CLUSTER", "REPLICAS", "x")
