"""Work queues under workers and nodes that die: each job takes effect once. `--long` does it for five minutes."""

import random
import subprocess
import sys
import time

import pytest
from support.cluster import eventually

WORKER = """
import random, sys, time, redis
while True:
    try:
        db = redis.Redis(port=int(random.choice(sys.argv[1:])), socket_timeout=5, decode_responses=True)
        while True:
            for token, name, job, *_ in db.execute_command("QPOP", "work", 500, "COUNT", 3, "BLOCK", 1000) or ():
                with db.pipeline() as work:
                    work.hincrby("done", job, 1)
                    work.execute_command("QACK", "work", token)
                    work.execute()
    except redis.RedisError:
        time.sleep(0.05)
"""


@pytest.mark.extended
def test_each_job_takes_effect_once_whoever_dies(cluster, long, figures):
    ports = [str(node.port) for node in cluster.nodes]
    start = [sys.executable, "-c", WORKER, *ports]
    workers = [subprocess.Popen(start) for _ in range(4)]
    chance, count, end = random.Random(7), 0, time.monotonic() + (300 if long else 10)
    killed = leaders = 0
    try:
        while time.monotonic() < end:
            for node in [node for node in cluster.nodes if node.alive]:
                # An error leaves it open whether the job is there. Its name settles that.
                line = ("QADD", "work", f"job{count}", "ID", f"job{count}")
                if not isinstance(node.ask(*line), Exception):
                    count += 1
            time.sleep(0.02)
            if chance.random() < 0.1:
                at = chance.randrange(len(workers))
                workers[at].kill()
                workers[at].wait()
                workers[at] = subprocess.Popen(start)
                killed += 1
            if chance.random() < (0.002 if long else 0.01):
                leader = cluster.leader()
                leader.kill()
                cluster.leader(not_=leader)
                leader.restart()
                leaders += 1
        node = cluster.leader()

        def left():
            return node.call("QINFO", "work")

        eventually(lambda: left()[1] + left()[3] + left()[5] == 0, "all jobs are done", timeout=60)
        done = node.call("HGETALL", "done")
        assert left()[7] == 0 and set(done[1::2]) == {b"1"}
        assert {b"job%d" % n for n in range(count)} <= set(done[::2])
        figures(jobs=len(done) // 2, workers_killed=killed, leaders_killed=leaders)
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()


TAKE = """#!lua name=shop
redis.register_function('take', function(keys)
    for _, key in ipairs(keys) do redis.call('DECRBY', key, 40) end
    return redis.error_reply('ERR no rice')
end)"""


def test_jobs_follow_their_user_and_steps_are_rolled_back_across_shards(make_cluster):
    cluster = make_cluster(["shards=4"])
    cluster.start(1)
    node, keys = cluster.nodes[0], [f"app:{n}" for n in range(8)]
    eventually(lambda: len(node.call("QUORATE", "SHARDS")) == 4, "there are four shards")

    def states():
        return {(node.call("QINFO", f"{key}:jobs", "ID", "tick") or [None] * 6)[5] for key in keys}

    node.call("FUNCTION", "LOAD", TAKE)
    node.call("MSET", *(word for key in keys for word in (key, 120)))
    node.call("QSAGA", "orders", "order", "STEP", f"FCALL take {len(keys)} {' '.join(keys)}", "CALL")
    eventually(lambda: node.call("QINFO", "orders", "ID", "order")[5] == b"undone", "the saga is undone")
    assert node.call("MGET", *keys) == [b"120"] * len(keys)

    node.call("ACL", "SETUSER", "app", "on", "nopass", "~app:*", "+@all")
    with node.connect() as app:
        app.call("AUTH", "app", "any")
        for key in keys:
            app.call("QADD", f"{key}:jobs", f"INCR {key}", "CALL", "ID", "tick", "EVERY", 200)
    for revoke, grant in (("off", "on"), ("-incr", "+incr")):
        node.call("ACL", "SETUSER", "app", revoke)
        eventually(lambda: states() == {b"paused"}, "all jobs are paused")
        node.call("DEL", *keys)
        node.call("ACL", "SETUSER", "app", grant)
        eventually(lambda: all(node.call("MGET", *keys)), "all jobs run again")
    eventually(lambda: any(b"incr" in entry and b"app" in entry for entry in node.call("ACL", "LOG")), "ACL LOG has the denial")
    node.call("ACL", "DELUSER", "app")
    eventually(lambda: states() == {None}, "all jobs are removed")
