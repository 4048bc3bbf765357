"""Paths between nodes that pass heartbeats, but not everything else."""

import asyncio
import contextlib
import os
import time

import pytest
from support.bus_relay import BusRelay
from support.cluster import eventually
from support.injection import require_bug
from support.resp_client import ErrorReply
from support.shards import rows

pytestmark = [pytest.mark.extended, pytest.mark.slow_elections]


class FaultyPaths(BusRelay):
    def __init__(self, cluster):
        super().__init__(cluster)
        # The node whose bus port a firewall blocks. Its own calls pass.
        self.firewalled = None
        self.bytes_per_second = None
        # A connection hangs when it carries more than this at once, as on a path with a lower MTU.
        self.packet_bytes_max = 1 << 16

    async def _copy(self, reader, writer, ends):
        is_hanging = False
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                while self.firewalled and self.firewalled.number == ends[1]:
                    await asyncio.sleep(0.05)
                if self.bytes_per_second:
                    await asyncio.sleep(len(data) / self.bytes_per_second)
                is_hanging |= len(data) > self.packet_bytes_max
                if not is_hanging:
                    writer.write(data)
                    await writer.drain()


@pytest.fixture
def paths(make_cluster):
    with contextlib.closing(FaultyPaths(make_cluster())) as paths:
        paths.start(3)
        yield paths


@pytest.fixture
def cluster(paths):
    return paths.cluster


def can_write(node):
    return node.call("SET", "key", 1, timeout=30) == "OK"


def test_a_large_value_passes_a_slow_link(cluster, paths):
    leader = cluster.leader()
    paths.bytes_per_second = 2_000_000
    with contextlib.suppress(ErrorReply):
        leader.call("SET", "large", os.urandom(16_000_000), timeout=60)
    eventually(lambda: can_write(leader), "writes resume", timeout=120)


@pytest.mark.shared_log
def test_a_leader_whose_entries_reach_nobody_is_replaced(cluster, paths):
    leader = cluster.leader()
    followers = cluster.others(leader)
    paths.packet_bytes_max = 20_000
    with contextlib.suppress(ErrorReply):
        leader.call("SET", "large", "x" * 60_000, timeout=60)
    cluster.leader(among=followers, not_=leader, timeout=90)


def test_a_leader_whose_entries_reach_nobody_is_replaced_although_a_transfer_is_due(make_cluster):
    # With these timeouts, the replacement takes longer than the pause between two transfers.
    settings = ["shards=4", "shard-logs=separate", "election-timeout-min=1500", "election-timeout-max=1800"]
    with contextlib.closing(FaultyPaths(make_cluster(settings))) as paths:
        paths.start(3)
        nodes = paths.cluster.nodes

        def leader_of_the_key():
            """The key `large` is in shard 2, whose preferred leader is node 3."""
            return rows(nodes[0])[2]["leader"]

        eventually(lambda: leader_of_the_key() == 3, "the preferred leader has the log")
        nodes[2].kill()
        eventually(lambda: nodes[0].call("SET", "large", "small"), "another node has the log")
        with nodes[leader_of_the_key() - 1].connect() as client:
            # The transfer back is due a second after node 3 has caught up.
            nodes[2].restart().call("GET", "large")
            paths.packet_bytes_max = 20_000
            client.send("SET", "large", "x" * 60_000)
            eventually(lambda: nodes[2].call("SET", "{large}other", 1, timeout=30), "the log accepts writes again", timeout=90)


def test_a_leader_that_nobody_can_call_is_replaced(cluster, paths):
    leader = cluster.leader()
    paths.firewalled = leader
    eventually(lambda: all(map(can_write, cluster.others(leader))), "the other nodes serve", timeout=90)
    assert "do not reach it" in leader.log()


def test_a_follower_that_gets_no_entries_makes_its_clients_leave(cluster, paths):
    follower = cluster.others(cluster.leader())[0]
    paths.firewalled = follower
    eventually(lambda: "no quorum: disconnecting" in follower.log(), "the node makes its clients leave", timeout=60)
    with pytest.raises(ErrorReply, match="NOQUORUM"):
        follower.call("SET", "refused", 1)
    paths.firewalled = None
    eventually(lambda: can_write(follower) and "has a quorum again" in follower.log(), "the node serves again")


CHANGES = [
    "SET key 1",
    "CONFIG SET maxmemory-samples 7",
    "ACL SETUSER other on",
    "FAILOVER",
    "QUORATE FAILOVER",
    "QUORATE NODE DRAIN 1",
    "QUORATE NODE REMOVE 1",
    "QUORATE UPGRADE NOW",
    "QUORATE SHARDS 2",
    "QUORATE BACKUP NOW",
    "QUORATE REGION SWITCH west",
]
DIAGNOSES = ["QUORATE STATUS", "QUORATE NODE LIST", "QUORATE REGION", "QUORATE RECOVER", "CONFIG SET timeout 0", "READONLY", "GET key"]


@pytest.mark.no_failover
def test_a_leader_that_has_stalled_is_not_taken_for_one_that_cannot_call(cluster):
    leader = cluster.leader()
    leader.stop()
    # Longer than a follower needs to detect a one-way partition.
    time.sleep(4)
    # The first write of a new connection waits for a read index, and so runs as soon as the leader answers.
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(follower.connect()) for follower in cluster.others(leader)]
        for client in clients:
            client.send("SET", "key", 1)
        leader.cont()
        assert [client.receive() for client in clients] == ["OK", "OK"]


# With separate logs, a change of users waits until the firewalled node leads no log.
@pytest.mark.shared_log
@pytest.mark.parametrize(
    ("revocation", "login"),
    [
        (["ACL", "SETUSER", "app", "resetpass", ">new"], ["AUTH", "app", "old"]),
        (["ACL", "SETUSER", "app", "off"], ["AUTH", "app", "old"]),
        (["CONFIG", "SET", "requirepass", "new"], ["PING"]),
        (["CONFIG", "SET", "requirepass", "new"], ["RESET"]),
    ],
)
def test_a_login_during_a_partition_does_not_outlast_its_revocation(cluster, paths, revocation, login):
    leader = cluster.leader()
    lagging = cluster.others(leader)[0]
    lagging.call("CONFIG", "SET", "quorum-loss-disconnect", "no")
    leader.call("ACL", "SETUSER", "app", "on", ">old", "~*", "+@all")
    with lagging.connect(timeout=60) as earlier:
        earlier.call(*login)
        earlier.call("GET", "key")
        earlier.call("GET", "key")

        paths.firewalled = lagging
        leader.call(*revocation)
        with pytest.raises(ErrorReply):
            earlier.call("GET", "key")

        with lagging.connect(timeout=60) as later:
            later.call(*login)
            for command in CHANGES:
                with pytest.raises(ErrorReply, match="^CLUSTERDOWN NOQUORUM"):
                    later.call(*command.split())
            later.call("MULTI")
            later.call("GET", "key")
            with pytest.raises(ErrorReply, match="^CLUSTERDOWN NOQUORUM"):
                later.call("EXEC")
            for command in DIAGNOSES:
                later.call(*command.split())
            paths.firewalled = None
            with pytest.raises((OSError, EOFError)):
                later.receive()
        eventually(lambda: earlier.call("GET", "key") is None, "the earlier login stays, as in Redis")


@pytest.mark.parametrize("misses_a_write", [False, True])
def test_a_client_that_connects_to_a_cut_off_node_leaves_after_a_failed_write(cluster, paths, misses_a_write):
    leader = cluster.leader()
    lagging = cluster.others(leader)[0]
    paths.firewalled = lagging
    # The node then completes no read, so the login of the client is provisional.
    assert not misses_a_write or can_write(leader)
    eventually(lambda: "no quorum: disconnecting" in lagging.log(), "the node is isolated", timeout=60)
    with lagging.connect(timeout=60) as client:
        client.call("READONLY")
        with pytest.raises(ErrorReply, match="^CLUSTERDOWN NOQUORUM"):
            client.call("SET", "key", 1)
        with pytest.raises((ConnectionError, EOFError)):
            client.receive()


@pytest.mark.shared_log
@pytest.mark.parametrize("bug", [None, "ProvisionalLoginIsTrusted"])
def test_a_node_that_has_missed_the_first_password_forwards_no_anonymous_write(make_cluster, bug):
    # After `write-timeout` without a quorum, a node refuses every write.
    cluster = make_cluster(["write-timeout=60000"])
    cluster.environment |= {"QUORATE_INJECT_BUG": bug} if bug else {}
    with contextlib.closing(FaultyPaths(cluster)) as paths:
        paths.start(3)
        leader = cluster.leader()
        require_bug(leader)
        lagging = cluster.others(leader)[0]
        lagging.call("CONFIG", "SET", "quorum-loss-disconnect", "no")
        with leader.connect(timeout=60) as admin:
            paths.firewalled = lagging
            admin.call("CONFIG", "SET", "requirepass", "new")
            time.sleep(2.5)  # A node trusts its users for 2 s.
            with lagging.connect(timeout=60) as anonymous:
                anonymous.send("SET", "key", 1)
                if bug:
                    eventually(lambda: admin.call("EXISTS", "key"), "the write is applied")
                    return
                time.sleep(1)
                paths.firewalled = None
                with pytest.raises((OSError, EOFError)):
                    anonymous.receive()
            assert admin.call("EXISTS", "key") == 0
