"""The downtime that the console and the status report."""

import itertools
import os
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from support.cluster import SLOW_ELECTIONS, eventually


def day(node):
    """Milliseconds of the last day that it knows of, and those without an answer."""
    return {row[0]: row[1:] for row in node.status()["downtime"]}[b"day"]


def stalls_in(action, done):
    """Seconds between two ends of an action, where they are long enough to make an outage."""
    ended = []
    while not done.is_set():
        action()
        ended.append(time.monotonic())
        time.sleep(0.01)
    return [later - earlier for earlier, later in itertools.pairwise(ended) if later - earlier >= 0.08]


def stalls_of(node, done):
    """PING is no read: it leaves the count of outages alone."""
    with eventually(node.connect, f"{node} listens") as connection:
        return stalls_in(lambda: (connection.send("PING"), connection.receive()), done)


def stalls_of_disk(cluster, done):
    """A read can wait for an entry that is being written, while PING is answered."""
    with tempfile.TemporaryFile(dir=cluster.folder.parent, buffering=0) as file:
        return stalls_in(lambda: (file.write(b"x"), os.fsync(file.fileno())), done)


def found_and_watch(cluster):
    """The downtime of three new nodes when they have watched for a second, and their stalls meanwhile."""
    done = threading.Event()
    with ThreadPoolExecutor(4) as pool:
        watchers = [pool.submit(stalls_of_disk, cluster, done)]
        try:
            for _ in range(3):
                watchers.append(pool.submit(stalls_of, cluster.add(), done))
                cluster.nodes[-1].wait_answers()
            cluster.wait_voters(3)
            eventually(lambda: day(cluster.nodes[0])[0] > 1000, "it watches")
            down = day(cluster.nodes[0])[1]
        finally:
            done.set()
    return down, [stall for watcher in watchers for stall in watcher.result()]


def test_outages_are_known_to_all_nodes_also_when_none_ran(make_cluster):
    # A node that the machine holds up for a tenth of a second may have a true outage, which counts a quarter of a second longer.
    # Another cluster is founded only if stalls account for all of the downtime.
    for _ in range(5):
        cluster = make_cluster()
        down, stalls = found_and_watch(cluster)
        if not 0 < down <= sum(1000 * stall + 250 for stall in stalls):
            break
        cluster.close()
    assert down == 0, f"stalls, in seconds: {stalls}"
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        node.launch()
    cluster.leader()
    down = eventually(lambda: day(cluster.nodes[0])[1], "it is noted")
    assert 200 < down < 60_000
    eventually(lambda: len({day(node)[1] for node in cluster.nodes}) == 1, "all say the same")


def test_the_rare_reads_of_an_idle_log_are_no_outages(make_cluster):
    node = make_cluster([*SLOW_ELECTIONS, "shard-logs=separate", "shards=2"]).start(1).nodes[0]

    def stays_up():
        watched, down = day(node)
        eventually(lambda: day(node)[0] > watched + 4000, "several reads of the idle log are observed")
        return day(node)[1] == down

    eventually(stays_up, "a period without downtime")
