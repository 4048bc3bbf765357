"""Workers of all three clients run 5,000 jobs with one attempt each, through leader kills, a partition, a lost quorum and SIGTERM.

QUORATE_WORKERS_SEED selects the order of the faults, their moments and their nodes. Handlers record their calls in a file.

Each fault has two batches of jobs, whose handlers wait at a barrier. The first barrier opens just before the fault, so that claims and
acknowledgements are in flight. The second opens after it, so jobs remain however slow the test is.
"""

import asyncio
import collections
import contextlib
import os
import random
import time

import pytest
from deployment import CLIENTS, Deployment
from support.bus_relay import BusRelay
from support.cluster import PATIENCE, eventually

SEED = int(os.environ.get("QUORATE_WORKERS_SEED", 1))
JOBS, BATCH = 5000, 250
OUTAGE_SECONDS = 15
# Longer than `write-timeout`, so the isolated leader fails the commands that it has accepted.
PARTITION_SECONDS = 6
FLAGS = ["--concurrency", 8]
# A restarted node replays its log while a dozen processes compete for the CPU.
TIMEOUT = 4 * PATIENCE


class HealingRelay(BusRelay):
    def heal(self):
        """Ends the partition. It breaks the connections, because some have lost data."""

        def reset():
            for task in asyncio.all_tasks(self.loop):
                task.cancel()
            self.isolated = None

        self.loop.call_soon_threadsafe(reset)


class Run:
    def __init__(self, relay, app):
        self.relay, self.cluster, self.app = relay, relay.cluster, app
        self.random = random.Random(SEED)
        self.workers, self.replaceable = [], []
        self.opened = 0

    def start_workers(self, nodes):
        """Starts one worker of each client, on these nodes, and waits until each runs a job."""
        started = []
        for client, first in zip(CLIENTS, nodes):
            self.app.connect_to(*(f"{node.host}:{node.port}" for node in (first, *self.cluster.others(first))))
            started.append(self.app.worker("--queues", self.app.work, *FLAGS, client=client))
        eventually(lambda: {worker.pid for worker in started} <= {event["pid"] for event in self.app.events()}, "the new workers run jobs", TIMEOUT)
        self.workers += started
        return started

    def open_batch(self):
        self.app.open_barrier(f"batch{self.opened}")
        self.opened += 1

    @contextlib.contextmanager
    def under_load(self, fault):
        target = self.app.run_count() + self.random.randrange(10, BATCH // 2)
        self.open_batch()
        eventually(lambda: self.app.run_count() >= target, f"jobs run before {fault}", TIMEOUT, interval=0.002)
        yield
        print(f"seed {SEED}: {fault} after {self.app.run_count()} handler calls")
        assert self.app.run_count() < JOBS
        self.open_batch()

    def replace_workers(self):
        """The new workers connect to the leader, so the next fault affects each client."""
        with self.under_load("SIGTERM"):
            for worker in self.replaceable:
                worker.terminate()
        self.replaceable = self.start_workers([self.cluster.leader()] * 3)

    def kill_leader(self):
        leader = self.cluster.leader()
        with self.under_load("a leader kill"):
            leader.kill()
        self.cluster.leader()
        leader.launch().wait_answers(TIMEOUT)

    def isolate_leader(self):
        leader = self.cluster.leader()
        with self.under_load("the partition"):
            self.relay.isolated = leader.number
        time.sleep(PARTITION_SECONDS)
        self.cluster.leader(among=self.cluster.others(leader))
        self.relay.heal()

    def lose_quorum(self):
        killed, stopped = self.random.sample(self.cluster.nodes, 2)
        with self.under_load("the loss of the quorum"):
            killed.kill()
            stopped.stop()
        # This worker must outlast the outage to acknowledge its jobs.
        self.replaceable.pop(self.random.randrange(3)).terminate()
        time.sleep(OUTAGE_SECONDS)
        stopped.cont()
        killed.launch().wait_answers(TIMEOUT)


@pytest.mark.extended
def test_each_job_runs_exactly_once(make_cluster, installed_application, tmp_path):
    cluster = make_cluster()
    with contextlib.ExitStack() as stack:
        relay = stack.enter_context(contextlib.closing(HealingRelay(cluster)))
        relay.start(3)
        # With separate logs, the hash tag keeps the transactions from contending for a cross-shard lock on the queue.
        app = stack.enter_context(contextlib.closing(Deployment(installed_application.directory, tmp_path, cluster.leader(), prefix="{app}")))
        run = Run(relay, app)
        # Jobs without a transaction are acknowledged in batches, which is another code path.
        jobs = {f"job{number}": {"barrier": f"batch{number // BATCH}", "transaction": run.random.random() < 0.7} for number in range(JOBS)}
        app.add_all(jobs, tries=1)
        permanent = run.start_workers(run.random.sample(cluster.nodes, 3))
        run.replaceable = run.start_workers(cluster.nodes)

        faults = [run.kill_leader] * 3 + [run.isolate_leader, run.lose_quorum]
        run.random.shuffle(faults)
        for fault in faults:
            run.replace_workers()
            fault()
            cluster.wait_voters(3)
        assert run.opened * BATCH == JOBS

        eventually(lambda: not app.unfinished(), "all jobs are finished", TIMEOUT)
        for worker in permanent + run.replaceable:
            assert worker.poll() is None
            worker.terminate()
        assert {worker.wait(TIMEOUT) for worker in run.workers} == {0}
        runs, commits = collections.Counter(app.runs()), app.commits()
        assert [(job["id"], job["reason"], runs[job["id"]]) for job in app.jobs("dead")] == []
        assert {name: runs[name] for name in jobs if runs[name] != 1} == {}
        assert {name: commits.get(name) for name, data in jobs.items() if commits.get(name, 0) != int(data["transaction"])} == {}
        cluster.assert_digests_equal()
