"""Another node ships the backups when the location fails or hangs for the shipping node."""

import threading
import time

import pytest
from support.backups import now, run, warnings
from support.cluster import eventually
from support.mock_s3 import Bucket, error
from support.shards import rows

pytestmark = [pytest.mark.slow_elections, pytest.mark.extended]
PLACE = "s3://bucket/q"
# With two shards, these hash tags are in shard 0 and in shard 1.
FIRST, SECOND = "{b}", "{a}"


def start(make_cluster, bucket):
    """Three nodes with two logs. Each has its own access key, and never gives up a request."""
    cluster = make_cluster(["shards=2", "shard-logs=separate"])
    for number in (1, 2, 3):
        cluster.environment = bucket.environment | {"AWS_ACCESS_KEY_ID": f"node{number}", "AWS_TIMEOUT": "1h"}
        cluster.add().wait_answers()
    node = cluster.start(3).nodes[0]
    eventually(lambda: len(rows(node)) == 2 and node.status()["slots-to-move"] == 0, "both shards serve")
    cluster.wait_spread()
    node.call("CONFIG", "SET", "backup-to", PLACE)
    return cluster


def is_from(node, request):
    return f"Credential=node{node.number}/" in request.headers["Authorization"]


def wait_saved(nodes):
    """Returns the node that has saved everything acknowledged so far."""
    moment = time.time() * 1000

    def find():
        return next((node for node in nodes if (node.status()["backups-complete-ms"] or 0) > moment), None)

    return eventually(find, "everything is saved", timeout=400)


def assert_restorable(bucket, moment):
    for target in (["--time", moment], ["--verify"]):
        code, text = run("restore", PLACE, *target, environment=bucket.environment)
        assert code == 0 and "whole: 4 keys" in text and "has not finished" not in text, text
    assert len(bucket.keys(".quorate")) == 1, "the first base backup is enough"


def write_more(node):
    """Returns a moment at which there are four keys."""
    node.call("MSET", f"{FIRST}2", 1, f"{SECOND}2", 1)
    moment = now()
    node.call("MSET", FIRST, 2, SECOND, 2)
    return moment


@pytest.mark.parametrize("part", [".log", ".head"])
def test_a_hung_shipper_is_replaced_and_its_late_request_is_harmless(make_cluster, part):
    hangs, returns = threading.Event(), threading.Event()
    with Bucket() as bucket:
        cluster = start(make_cluster, bucket)
        old = wait_saved(cluster.nodes)

        def hang(request, key):
            if request.method == "PUT" and part in key and is_from(old, request):
                hangs.set()
                returns.wait(900)

        bucket.rules.append(hang)
        old.call("MSET", FIRST, 1, SECOND, 1)
        eventually(hangs.is_set, "the request hangs", timeout=60)
        moment = write_more(old)
        wait_saved(cluster.others(old))
        eventually(lambda: "abandoning it" in old.log() and not warnings(old), "the old shipper is abandoned")

        def is_head_current():
            head = bucket.objects[bucket.keys(".head")[0]].decode()
            newest = {".shard1." in key: key for key in bucket.keys(".log")}
            return all(key.removeprefix("q/") in head for key in newest.values())

        eventually(is_head_current, "the successor has written the head file", timeout=60)
        count = len(bucket.requests)
        returns.set()
        eventually(lambda: f"request to {PLACE} has returned" in old.log(), "the old shipper has ended")
        assert not [it.path for it in bucket.requests[count:] if it.method != "GET" and is_from(old, it)]
        eventually(is_head_current, "the head file is repaired", timeout=60)
        assert_restorable(bucket, moment)


def test_a_failing_shipper_is_replaced_and_warns_until_another_one_saves(make_cluster):
    with Bucket() as bucket:
        cluster = start(make_cluster, bucket)
        old = wait_saved(cluster.nodes)
        others = cluster.others(old)
        denied = list(cluster.nodes)

        def deny(request, _):
            if request.method == "PUT" and any(is_from(node, request) for node in denied):
                return error(403, "AccessDenied")

        bucket.rules.append(deny)
        old.call("MSET", FIRST, 1, SECOND, 1)
        moment = write_more(old)
        eventually(lambda: any("AccessDenied" in warnings(it) for it in others), "another tries", timeout=400)
        assert "has handed the backups over" in warnings(old)

        denied[:] = [old]
        wait_saved(others)
        eventually(lambda: not any(map(warnings, cluster.nodes)), "the warnings end")
        assert_restorable(bucket, moment)
