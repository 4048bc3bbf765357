"""Makes the archives of a release (cluster version 7 or later) that tests/upgrade/test_released_regions.py opens. `make golden` runs it.

    QUORATE_RELEASED=/path/to/that/quorate .venv/bin/python tests/golden/make_regions.py b60eeed

| in tests/golden/VERSION/regions/ | holds |
|---|---|
| takeover.tar.xz | west has taken over. East is still down, and has writes that west lacks |
| rejoined.tar.xz | the same after east has returned as the standby, with its lost-writes file |
| recovered.tar.xz | the only survivor of three nodes after QUORATE RECOVER |
| partition.tar.xz | two active-active regions, each with writes that the other one lacks |
"""

import shutil
import sys

from make import HERE, PORT, pack  # isort: skip (it puts tests/ on the path)

import patterns
from make_patterns import host_of, released_cluster
from support.cluster import eventually

SETTINGS = ["shards=1", "shard-logs=shared"]
SECRET = "region-secret=a secret of the regions"
REGIONS = ["east", "west"]


def region(node, *words):
    return eventually(lambda: node.call("QUORATE", "REGION", *words, timeout=60), f"{words} succeeds", timeout=60)


def replicate(node):
    """Returns when the other region has all writes of this one."""
    with node.connect(timeout=60) as client:
        assert client.pipeline([["INCR", "barriers"], ["QUORATE", "REGION", "WAIT", 1, 50_000]])[-1] == 1


def finish(cluster, name, facts):
    assert not cluster.complaints(), cluster.complaints()
    cluster.close()
    pack(cluster.folder, {"hosts": [node.host for node in cluster.nodes], **facts}, HERE / sys.argv[1] / "regions" / f"{name}.tar.xz")


def make_takeover(name, subnet):
    with released_cluster(subnet, 1, [*SETTINGS, "region=east"]) as cluster:
        cluster.settings.remove("region=east")
        east, west = cluster.nodes[0], cluster.add("--region", "west", host=host_of(subnet, 2))
        west.wait_answers()
        held = {"before": patterns.fill(east, "before")}
        replicate(east)
        east.call("SAVE")
        west.kill()
        east.call("SET", "unconfirmed", "only in east")
        east.kill()
        region(west.launch(), "TAKEOVER", "east")
        west.wait_answers()
        held["after"] = patterns.fill(west, "after")
        if name == "rejoined":
            east.restart()
            replicate(west)
        finish(cluster, name, {**patterns.look(west), "held": held, "digest": list(west.digest())})


def make_recovered(name, subnet):
    with released_cluster(subnet, 3, SETTINGS) as cluster:
        survivor = cluster.nodes[0]
        held = {"before": patterns.fill(survivor, "before")}
        for node in cluster.others(survivor):
            node.kill()
            shutil.rmtree(node.folder)
        eventually(lambda: survivor.call("QUORATE", "RECOVER", "ACCEPT-LOSS", 2, 3, timeout=60), "the cluster is recovered")
        held["after"] = patterns.fill(survivor, "after")
        facts = {**patterns.look(survivor), "held": held, "digest": list(survivor.digest())}
        finish(cluster, name, {**facts, "hosts": [survivor.host], "settings": SETTINGS})


def make_partition(name, subnet):
    with released_cluster(subnet, 1, [*SETTINGS, SECRET, "region=east"]) as cluster:
        cluster.settings.remove("region=east")
        east, west = cluster.nodes[0], cluster.add("--region", "west", host=host_of(subnet, 2), join=False)
        west.wait_answers()
        region(west, "JOIN", f"{east.host}:{PORT}")
        region(east, "WRITERS", "home:", "east")
        region(east, "WRITERS", "", *REGIONS)
        token = east.call("LOCK", "home:lock", patterns.DAY_MS)
        east.call("QADD", "home:mail", "to Ann")
        for node in (east, west):
            node.call("INCR", "views")
            replicate(node)
        # The regions run in turns, so neither hears of the other's writes.
        west.kill()
        write_alone(east, "east")
        east.kill()
        write_alone(west.restart(), "west")
        finish(cluster, name, {"token": token})


def write_alone(node, name):
    node.call("INCRBY", "views", 10)
    node.call("SET", "address", name)
    node.call("SAVE")
    node.call("INCRBY", "views", 100)
    node.call("HSET", "cart", name, 1)
    node.call("RPUSH", "visits", name)


def main():
    makers = {"takeover": make_takeover, "rejoined": make_takeover, "recovered": make_recovered, "partition": make_partition}
    for subnet, (name, make) in enumerate(makers.items(), 20):
        if name in sys.argv[2:] or not sys.argv[2:]:
            make(name, subnet)


if __name__ == "__main__":
    main()
