"""Takeovers and joins while a further region or node is absent."""

import pytest
from support.active_regions import LIBRARY, group, merge, order, refused, states
from support.cluster import eventually
from support.two_regions import confirmed, regions

pytestmark = [pytest.mark.slow_elections, pytest.mark.extended]


def start_with_witness(cluster):
    """Starts two data nodes and a witness in east, and one node in its standby west."""
    for _ in range(2):
        cluster.add("--region", "east").wait_answers()
    cluster.add("--region", "east", "--role", "witness")
    eventually(lambda: cluster.node(1).roles()[2] != "learner", "all three vote")
    cluster.add("--region", "west").wait_answers()


@pytest.mark.parametrize("is_forced", [False, True])
def test_a_takeover_keeps_the_definitions_that_only_a_third_region_has(region, is_forced, tmp_path):
    east, west, north = region("east"), region("west"), region("north")
    group(east, west, north)
    east.call("ACL", "SETUSER", "fired", "on", "nopass")
    merge(east, west, north)

    west.kill()
    confirmed(east, "ACL", "DELUSER", "fired")
    confirmed(east, "FUNCTION", "LOAD", LIBRARY)
    confirmed(east, "FT.CREATE", "products", "SCHEMA", "name", "TEXT")
    east.kill()
    north.kill()
    west.launch()
    eventually(lambda: states(west) == {"east": "unreachable", "west": "self", "north": "unreachable"}, "west is alone")

    if is_forced:
        reply = order(west, "TAKEOVER", "east", "FORCE")
        with west.connect(timeout=60) as connection:
            for change in (["ACL", "SETUSER", "new"], ["CONFIG", "SET", "requirepass", "secret"]):
                refused(connection, "region north may have later users", *change)
        assert "cannot change until region north is connected" in reply

        (file := tmp_path / "quorate.conf").write_text("user new on >secret\n")
        west.terminate()
        west.args += ["--config", str(file)]
        west.launch()
        eventually(lambda: "north may have later users" in str(west.status()), "status warns")
        north.launch()
    else:
        with west.connect(timeout=60) as connection:
            refused(connection, "TRYAGAIN region north may have later users", "QUORATE", "REGION", "TAKEOVER", "east")
        north.launch()
        order(west, "TAKEOVER", "east")

    # This sends the whole configuration of the new primary.
    order(west, "WRITERS", "north:", "north")
    merge(west, north)
    for node in (west, north):
        assert node.call("ACL", "USERS") == [b"default"]
        assert len(node.call("FUNCTION", "LIST")) == len(node.call("FT._LIST")) == 1


def test_a_region_joins_only_while_all_others_are_connected(region):
    east, west, north = region("east"), region("west"), region("north")
    group(east, west)
    merge(east, west)
    west.kill()
    # Whether or not east has noticed the failure yet, north gets no copy.
    with north.connect(timeout=120) as connection:
        refused(connection, "TRYAGAIN region west", "QUORATE", "REGION", "JOIN", east.link.address)
    assert states(north) == {}

    west.launch()
    order(north, "JOIN", east.link.address)
    east.kill()
    assert "north" in states(west)
    order(north, "TAKEOVER", "east")
    eventually(lambda: west.call("SET", "home:k", "v", timeout=60), "west reaches the new home")


def test_the_standby_takes_over_from_a_witness_that_no_data_node_can_follow(make_cluster):
    small_log = ["follower-log-max=4mb", "snapshot-log-size=1mb", "segment-size=1mb", "log-keep-size=0"]
    cluster = make_cluster(["shard-logs=shared", "write-timeout=30000", *small_log])
    start_with_witness(cluster)
    current, lagging, witness, standby = cluster.nodes
    confirmed(current, "SET", "k", "old")

    lagging.terminate()
    eventually(lambda: confirmed(current, "SET", "k", "in the gap"), "one data node and the witness serve")

    def witness_has_gap():
        confirmed(current, "SET", "page", "x" * 500_000)
        return not any(b"in the gap" in file.read_bytes() for file in witness.folder.glob("log/*.log"))

    eventually(witness_has_gap, "the witness has purged what the stopped node lacks", timeout=120)
    confirmed(current, "SET", "k", "new")
    current.kill()
    lagging.launch()

    def takes_over():
        return standby.call("QUORATE", "REGION", "TAKEOVER", "east", timeout=60)

    eventually(lambda: witness.status()["leader"] == witness.number, "the witness leads")
    eventually(takes_over, "the standby takes over", timeout=120)
    assert regions(standby)["west"]["role"] == "primary" and standby.ask("GET", "k") == b"new"


def test_a_recovery_with_a_witness_of_the_other_region_leaves_one_primary_region(make_cluster):
    cluster = make_cluster(["shard-logs=shared", "write-timeout=30000"])
    start_with_witness(cluster)
    one, two, _, survivor = cluster.nodes
    confirmed(one, "SET", "k", "old")

    # Only the witness will have this write.
    survivor.kill()
    two.kill()
    eventually(lambda: one.call("SET", "k", "new", timeout=60), "one data node and the witness serve")
    one.kill()
    survivor.launch()
    eventually(lambda: survivor.call("QUORATE", "RECOVER", "ACCEPT-LOSS", 1, 2, timeout=120), "the recovery succeeds", timeout=120)

    def roles():
        return {name: row["role"] for name, row in regions(survivor).items()}

    eventually(lambda: roles() == {"east": "standby", "west": "primary"}, "the witness loses its vote")
    assert eventually(lambda: survivor.call("GET", "k"), "west serves") == b"new"
