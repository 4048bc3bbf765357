"""What keeps a node bounded over time: its restart, its resident memory and the count of it, and the totals of its metrics."""

import random

import pytest
from support.backups import metrics, run
from support.cluster import HTTP_OFFSET, eventually

BUS_OFFSET = 10_000
DEBUG = "enable-debug-command=yes"


def figure(node, section, name):
    return int(node.info(section)[name])


def test_slow_commands_bring_a_snapshot_before_the_log_does(make_cluster):
    (node,) = make_cluster([DEBUG, "replay-time-max=1"]).start(1).nodes
    node.call("SET", "a", 1)
    assert figure(node, "persistence", "quorate_snapshots_written") == 0
    node.call("DEBUG", "SLEEP", 0.6)
    eventually(lambda: figure(node, "persistence", "quorate_snapshots_written") == 1, "there is a snapshot")
    assert figure(node, "persistence", "quorate_replay_ms") < 600


def test_a_clean_stop_saves_the_work_of_slow_commands(make_cluster):
    (node,) = make_cluster([DEBUG, "replay-time-max=0"]).start(1).nodes
    node.call("DEBUG", "SLEEP", 1.1)
    node.call("SET", "a", 1)
    assert figure(node, "persistence", "quorate_replay_ms") >= 1100
    node.terminate()
    assert "snapshot written" in node.log()


@pytest.mark.extended
def test_a_long_replay_shows_its_progress(make_cluster):
    (node,) = make_cluster([DEBUG, "replay-time-max=0"]).start(1).nodes
    for _ in range(40):
        node.call("DEBUG", "SLEEP", 0.2)
    node.kill()
    node.launch()
    eventually(lambda: "replaying the log: " in node.log(), "the log has the progress", timeout=60)
    assert " s left" in node.log()


def test_the_metrics_sum_the_queues_that_they_do_not_name(make_cluster):
    (node,) = make_cluster().start(1).nodes
    with node.connect() as connection:
        connection.pipeline([("QADD", f"batch:{n}", "job") for n in range(2500)])
        connection.pipeline([("QADD", "mail", n) for n in range(50)])

    def jobs():
        return {name: value for name, value in metrics(node).items() if name.startswith("quorate_jobs{") and "waiting" in name}

    eventually(lambda: sum(jobs().values()) == 2550, "all jobs are reported")
    assert jobs()['quorate_jobs{db="0",queue="mail",state="waiting"}'] == 50
    assert jobs()['quorate_jobs{db="",queue="(others)",state="waiting"}'] == 2401


@pytest.mark.parametrize(("offset", "cause"), [(HTTP_OFFSET, "this is an HTTP port"), (BUS_OFFSET, "the port of the cluster bus")])
def test_status_names_a_wrong_port(make_cluster, offset, cause):
    (node,) = make_cluster().start(1).nodes
    code, text = run("status", "--addr", f"127.0.0.1:{node.port + offset}")
    assert code == 1 and cause in text, text


# A pass skips the pages of the `worker` threads, and measured times decide which commands run there.
DEFRAGMENTATION = ["cores=1", "active-defrag-ignore-bytes=4mb", "active-defrag-cycle-min=25"]
WRITES = {
    "strings": lambda key, value: ("SET", key, value),
    "small hashes": lambda key, value: ("HSET", key, *(word for n in range(30) for word in (n, value[: len(value) // 80]))),
    "one hash": lambda key, value: ("HSET", "all", key, value),
}


@pytest.mark.parametrize("kind", ["strings", *(pytest.param(kind, marks=pytest.mark.extended) for kind in list(WRITES)[1:])])
def test_defragmentation_returns_memory_and_changes_no_data(make_cluster, kind):
    (node,) = make_cluster([DEBUG, "activedefrag=no", *DEFRAGMENTATION]).start(1).nodes
    choice = random.Random(1)
    with node.connect(timeout=60) as connection:
        for size in (1500, 2500, 4000):
            keys = [f"{size}:{n}" for n in range(8000)]
            connection.pipeline([WRITES[kind](key, "x" * size) for key in keys])
            gone = choice.sample(keys, 7000)
            connection.call(*(("HDEL", "all") if kind == "one hash" else ("DEL",)), *gone)
    node.call("MEMORY", "PURGE")
    digest, wasted = node.call("DEBUG", "DIGEST"), figure(node, "memory", "mem_fragmentation_bytes")
    assert figure(node, "stats", "active_defrag_hits") == 0

    node.call("CONFIG", "SET", "activedefrag", "yes")
    eventually(lambda: figure(node, "memory", "mem_fragmentation_bytes") < wasted * 0.6, f"less than {wasted} bytes are wasted", timeout=60)
    assert figure(node, "stats", "active_defrag_hits") > 500
    assert node.call("DEBUG", "DIGEST") == digest


def test_defragmentation_reaches_values_of_tens_of_kilobytes(make_cluster):
    (node,) = make_cluster(["activedefrag=no", *DEFRAGMENTATION]).start(1).nodes
    with node.connect(timeout=60) as connection:
        connection.pipeline([("SETRANGE", n, 30_000, "x") for n in range(3000)])
        connection.call("DEL", *(n for n in range(3000) if n % 8))
    node.call("MEMORY", "PURGE")
    wasted = figure(node, "memory", "mem_fragmentation_bytes")

    node.call("CONFIG", "SET", "activedefrag", "yes")
    eventually(lambda: figure(node, "memory", "mem_fragmentation_bytes") < wasted * 0.4, f"less than {wasted} bytes are wasted", timeout=60)
    # The pass may still be running.
    eventually(lambda: figure(node, "stats", "active_defrag_hits") > 200, "most of the 375 values have moved", timeout=60)


@pytest.mark.extended
def test_defragmentation_reaches_the_jobs_of_a_queue(make_cluster):
    (node,) = make_cluster(["active-defrag-ignore-bytes=4mb", "active-defrag-cycle-min=25"]).start(1).nodes
    with node.connect(timeout=60) as connection:
        connection.pipeline([("QADD", "q", "x" * 600, "DELAY", 0 if n % 8 else 86_400_000) for n in range(80_000)])
        for _ in range(70):
            connection.pipeline([("QACK", "q", jobs[0][0]) for jobs in connection.pipeline([("QPOP", "q", 60_000)] * 1000)])
    eventually(lambda: figure(node, "memory", "mem_fragmentation_bytes") < 25 << 20, "the 60 MB of finished jobs are returned", timeout=60)
