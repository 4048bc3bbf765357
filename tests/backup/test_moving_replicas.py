"""Replicas that move while the backup location fails."""

import pytest
from support.backups import ship, warnings
from support.cluster import eventually
from support.shards import rows

pytestmark = [pytest.mark.slow_elections, pytest.mark.extended]


def test_drain_waits_for_unshipped_log_until_backups_are_turned_off(make_cluster, tmp_path):
    cluster = make_cluster(["shards=2", "shard-logs=separate", "shard-placement=spread"]).start(2)
    old = list(cluster.nodes)
    # A witness has that log too, but does not retain it.
    witness = cluster.add("--role", "witness")

    def hosts():
        return {node for row in rows(old[0]) if row["log"] == 1 for node in row["nodes"]}

    eventually(lambda: hosts() == {1, 2, witness.number} and old[0].status()["slots-to-move"] == 0, "all vote")
    place = tmp_path / "backups"
    place.mkdir()
    old[0].call("CONFIG", "SET", "backup-to", place)
    ship(*old)

    place.rename(tmp_path / "away")
    place.touch()
    old[0].call("MSET", "{a}", 1, "{b}", 1)
    eventually(lambda: any("nothing is saved" in warnings(node) for node in old), "the location fails", timeout=60)

    # The new replicas start from these snapshots, without the earlier log.
    for node in old:
        node.call("SAVE")
    new = cluster.start(5).nodes[3:]

    def drain(node):
        with new[0].connect(timeout=60) as connection:
            return str(connection.pipeline([("QUORATE", "NODE", "DRAIN", node.number)])[0])

    eventually(lambda: "can be stopped" in drain(old[0]), "the other old node has the log", timeout=120)
    eventually(lambda: "the backups lack" in drain(old[1]), "the last copy stays", timeout=120)
    new[0].call("CONFIG", "SET", "backup-to", "")
    eventually(lambda: "can be stopped" in drain(old[1]), "no log is needed any more", timeout=120)
