"""Saturating load, with snapshots running, causes no election (R20)."""

import shutil
import subprocess
import time

import pytest
from support.cluster import eventually

# Snapshots again and again, also in the short run.
SETTINGS = ["snapshot-log-size=64mb", "log-keep-size=16mb"]
LOADS = {
    "pipeline 1": ["-c", "50", "-P", "1", "-r", "100000", "-t", "set,get,incr"],
    "pipeline 16": ["-c", "50", "-P", "16", "-r", "100000", "-t", "set,get,incr"],
    "64 KB values": ["-c", "20", "-P", "1", "-d", "65536", "-r", "1000", "-t", "set"],
}
SECONDS = {False: 5, True: 200}  # for each load
# Snapshots go by bytes of log, not by time. So the large values are five times snapshot-log-size at least, however long a machine takes
# for them: the first fifth makes a snapshot due, and every node has to have written it by the end.
WRITES_MIN = {"64 KB values": 5 * 1024}


@pytest.mark.extended
@pytest.mark.skipif(not shutil.which("redis-benchmark"), reason="no redis-benchmark: run tools/install-tools")
def test_saturating_load_causes_no_election(make_cluster, figures, long, tmp_path):
    cluster = make_cluster(SETTINGS).start(3)
    leader, terms = cluster.leader(), cluster.terms()
    writes, began = {}, time.monotonic()
    for name, options in LOADS.items():
        before = writes_of(leader)
        saturate(cluster, options, SECONDS[long], WRITES_MIN.get(name, 0))
        writes[name] = writes_of(leader) - before
        assert cluster.terms() == terms, f"there was an election under {name}"
        assert cluster.leader() is leader
    seconds = round(time.monotonic() - began)
    assert all(n > 100 for n in writes.values()), f"it did not load anything: {writes}"
    snapshots = {
        node.number: int(eventually(lambda: node.info("persistence"), "INFO")["quorate_snapshots_written"])
        for node in cluster.nodes
    }
    assert min(snapshots.values()) >= 1, f"no snapshots ran: {snapshots}"
    cluster.wait_caught_up()
    cluster.assert_digests_equal()
    figures(seconds=seconds, writes=writes, snapshots=snapshots, elections=0)


def writes_of(*nodes):
    return sum(int(node.info("stats")["quorate_writes"]) for node in nodes)


def saturate(cluster, options, seconds, writes):
    """redis-benchmark at the leader and at a follower at once, over and over: for so many seconds, and so many writes."""
    leader = cluster.leader()
    nodes = leader, cluster.others(leader)[0]
    enough = writes_of(*nodes) + writes
    processes = [
        subprocess.Popen(
            ["redis-benchmark", "-h", node.host, "-p", str(node.port), "-q", "-l", "-n", "20000", *options],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
        )
        for node in nodes
    ]
    try:
        time.sleep(seconds)
        while (done := writes_of(*nodes)) < enough:
            eventually(lambda: writes_of(*nodes) > done, "the load goes on")
        for process in processes:
            assert process.poll() is None, f"redis-benchmark ended: {process.stderr.read()}"
    finally:
        for process in processes:
            process.kill()
            process.communicate()
