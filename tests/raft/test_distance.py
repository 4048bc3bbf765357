"""Nodes that are far from each other, as in two regions, or seem to be, on a full link."""

import time

from support.cluster import BUS_OFFSET
from support.network import SlowWays

ROUND_TRIP = 0.1
IDLE = 3.0


def test_clients_that_were_idle_can_write(make_cluster):
    cluster = make_cluster()
    with SlowWays(ROUND_TRIP / 2) as ways:
        for _ in range(3):
            announced = next(cluster.ports)
            ways.open(announced + BUS_OFFSET)
            node = cluster.add("--announce", f"127.0.0.1:{announced}")
            ways.targets[announced + BUS_OFFSET] = node.port + BUS_OFFSET
            node.wait_answers()
        cluster.wait_voters(3)
        time.sleep(IDLE)
        for node in cluster.nodes:
            assert node.call("SET", "key", node.number) == "OK"
            assert node.call("GET", "key") == str(node.number).encode()
