"""One table of scenarios for the three clients: Python, Python with asyncio, and Node.js. The `app` fixture runs each test with each.
`make test` runs most scenarios with one client.

A job has one attempt unless the scenario gives it more, so an attempt that is wrongly counted leaves a dead-letter job.
"""

import contextlib
import itertools
import os
import signal
import time
from datetime import UTC, datetime, timedelta

import pytest
from deployment import CLIENTS, ClientError, Deployment, is_running
from support import tls
from support.cluster import PATIENCE, Cluster, eventually
from support.lossy_relay import LossyRelay

# Longer than any test, in seconds.
LONG = 1800
# Without a token, QSTART only probes for the command.
START = rb"\*4\r\n\$6\r\nQSTART"
ACKNOWLEDGEMENT = rb"QM?COMPLETE"

in_both_modes = pytest.mark.parametrize("mode", [[], ["--processes"]], ids=["inline", "processes"])


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("workers"), ["appendfsync=everysec", "write-timeout=60000"]) as cluster:
        yield cluster.start(1)
        assert not cluster.complaints()


@pytest.fixture(params=CLIENTS)
def app(request, shared, installed_application, tmp_path):
    with contextlib.closing(Deployment(installed_application.directory, tmp_path, shared.nodes[0], request.param)) as deployment:
        yield deployment


@pytest.fixture
def relay(app):
    with contextlib.closing(LossyRelay(app.node.address)) as relay:
        app.connect_to(relay.address, discover=False)
        yield relay


def terminate(worker):
    worker.terminate()
    assert worker.wait(PATIENCE) == 0


# Lost replies and crashes.


@pytest.mark.extended_except("sync-claim", "asyncio-start", "node-acknowledgement", "*-transaction")
@pytest.mark.parametrize(
    ("command", "transaction", "state", "runs"),
    [
        pytest.param(b"QPOP", True, {"state": "taken"}, [], id="claim"),
        pytest.param(START, True, {"state": "taken", "tries": 1}, [], id="start"),
        pytest.param(ACKNOWLEDGEMENT, False, {"state": "done"}, ["a"], id="acknowledgement"),
        pytest.param(ACKNOWLEDGEMENT, True, {"state": "done"}, ["a"], id="transaction"),
    ],
)
def test_a_lost_reply_uses_no_attempt(app, relay, command, transaction, state, runs):
    app.add("a", transaction=transaction, result=7)
    relay.drop_replies(command)
    worker = app.worker("--queues", app.work, "--visibility-timeout", LONG)
    eventually(lambda: relay.count(command) and state.items() <= app.job("a").items(), "the node has executed the command")
    assert app.runs() == runs
    relay.restore()
    job = app.finished("a")
    terminate(worker)
    assert (job["tries"], job["result"], app.runs(), app.commits()) == (1, "7", ["a"], {"a": 1} if transaction else {})
    assert "NOCLAIM" not in app.log()


@pytest.mark.extended
def test_jobs_run_although_their_batch_exceeds_the_output_buffer_limit(app, request):
    setting = app.node.call("CONFIG", "GET", "client-output-buffer-limit")
    request.addfinalizer(lambda: app.node.call("CONFIG", "SET", *setting))
    app.node.call("CONFIG", "SET", "client-output-buffer-limit", "normal 4mb 0 0")
    jobs = {f"job{number}": {"padding": "x" * 900_000} for number in range(10)}
    app.add_all(jobs)
    app.worker("--concurrency", 10, "--visibility-timeout", 5)
    eventually(lambda: app.commits() == dict.fromkeys(jobs, 1), "all jobs have completed", 4 * PATIENCE)


@pytest.mark.extended_except("asyncio")
def test_a_crash_uses_no_attempt_of_prefetched_jobs(app):
    numbers, added = itertools.count(), []

    def add(count, task):
        ids = [f"job{next(numbers)}" for _ in range(count)]
        app.add_all(dict.fromkeys(ids, {"transaction": False}), task)
        added.extend(ids)

    def crash():
        add(30, "count")
        add(1, "crash")
        add(10, "count")
        assert app.worker("--concurrency", 1, "--visibility-timeout", 2).wait(PATIENCE) == -signal.SIGKILL
        return {job["id"] for job in app.jobs("taken")} - set(app.runs())

    # A worker prefetches only while its jobs are short, so a busy machine can need several rounds.
    prefetched = eventually(crash, "a worker has crashed with prefetched jobs")
    app.worker()
    eventually(lambda: not app.unfinished(), "all jobs are finished")
    assert {app.finished(job_id)["tries"] for job_id in prefetched} == {1}
    assert sorted(app.runs()) == sorted(added)


@pytest.mark.extended_except("node")
def test_a_job_that_kills_its_workers_runs_out_of_attempts(app):
    app.add("a", "crash", tries=2)
    for _ in range(2):
        assert app.worker("--visibility-timeout", 0.5).wait(PATIENCE) == -signal.SIGKILL
    app.worker()
    app.finished("a", "dead")
    assert [event["attempts"] for event in app.events()] == [1, 2]


# Transactions.


def test_a_job_waits_for_room_in_its_follow_up_queue(app, relay):
    app.node.call("QSET", app.other, "MAXLEN", 1)
    app.node.call("QADD", app.other, "null", "ID", "first")
    app.add("a", "forward")
    app.worker("--queues", app.work)
    eventually(lambda: relay.count(b"QADD") >= 2, "the worker has resent the transaction")
    assert (app.job("a")["state"], app.commits()) == ("taken", {})
    assert app.node.call("QJOB", "CANCEL", app.other, "first") == 1
    app.finished("a")
    assert (app.runs(), app.commits(), app.job("a", app.other)["task"]) == (["a"], {"a": 1}, "echo")


@pytest.mark.extended_except("asyncio")
def test_a_failing_command_rolls_back_the_transaction(app):
    app.node.call("SET", app.other, "not a queue")
    app.add("a", "forward")
    app.worker("--queues", app.work)
    assert "WRONGTYPE" in app.finished("a", "dead")["reason"]
    assert app.commits() == {}


@pytest.mark.extended_except("node")
def test_every_transaction_ends_its_only_attempt(app):
    follow_up, script = ["QADD", app.other, "null"], "return redis.error_reply(ARGV[1])"
    # The ID of each job is a part of its expected reason.
    failing = {
        "NOCLAIM": {"commands": [["EXTEND", f"{app.prefix}lock", 1, 0]]},
        "MAXLEN": {"commands": [follow_up], "watch": f"{app.prefix}key"},
        "LOADING van": {"commands": [["EVAL", script, 0, "LOADING van"]], "watch": f"{app.prefix}key"},
        **{f"{code} truck": {"commands": [["EVAL", script, 0, f"{code} truck"]]} for code in ("UNKNOWN", "LOADING", "OVERLOADED", "TRYAGAIN")},
    }
    completing = {"token": {"commands": [["QPROGRESS", app.work, "TOKEN", 100]]}, "watch": {"watch": f"{app.prefix}key"}}
    app.node.call("QSET", app.other, "MAXLEN", 0)
    app.add("exit", "fail", error="exit")
    app.add_all(failing | completing, "execute")
    app.worker("--queues", app.work)
    for job_id in ("exit", *failing):
        assert job_id in app.finished(job_id, "dead")["reason"]
    for job_id in completing:
        app.finished(job_id)
    assert (sorted(app.runs()), app.commits()) == (sorted(["exit", *failing, *completing]), dict.fromkeys(completing, 1))


@pytest.mark.extended_except("sync")
def test_a_job_frees_its_place_for_its_follow_up(app):
    app.node.call("QSET", app.work, "MAXLEN", 1)
    app.add("a", "execute", commands=[["QPROGRESS", app.work, "TOKEN", 100], ["QADD", app.work, "{}", "ID", "b", "TASK", "count"]])
    app.worker()
    app.finished("b")
    assert (app.runs(), app.commits()) == (["a", "b"], {"a": 1, "b": 1})


@pytest.mark.extended_except("*-during", "asyncio-before")
@pytest.mark.parametrize("breaks", ["before", "during", "after"])
def test_a_connection_that_breaks_after_watch_uses_no_attempt(app, relay, breaks):
    if breaks == "before" and app.client != "node":
        # A health check would reconnect without an error. With this interval, one is due before every command, also in the handshake.
        app.connect_to(relay.address, discover=False, health_check_interval=1e-9)
    app.add("a", "execute", watch=f"{app.prefix}key", barrier="commit")
    app.worker("--queues", app.work)
    app.wait_event("a")
    if breaks != "after":
        app.node.call("SET", f"{app.prefix}key", "changed")
    if breaks == "before":
        for link in list(relay.links):
            link.close()
        app.open_barrier("commit")
    else:
        relay.drop_replies(b"MULTI")
        app.open_barrier("commit")
        eventually(lambda: relay.count(b"\nEXEC\r"), "the worker has sent the transaction")
        if breaks == "after":
            app.finished("a")
        relay.restore()
    # The first run must not commit if the key has changed.
    assert (app.finished("a")["tries"], app.runs(), app.commits()) == (1, ["a"] if breaks == "after" else ["a", "a"], {"a": 1})


@pytest.mark.extended_except("node")
def test_a_change_of_a_watched_key_fails_only_the_job_that_watches_it(app):
    key = f"{app.prefix}key"
    app.worker("--queues", app.work)
    for job_id, data in {"plain": {}, "watching": {"watch": f"{key}2"}}.items():
        app.add(f"before-{job_id}", "execute", watch=key, transaction=False)
        app.finished(f"before-{job_id}")
        app.node.call("INCR", key)
        app.add(job_id, "execute", **data)
        app.finished(job_id)
    app.add("conflict", "execute", watch=key, barrier="commit")
    app.wait_event("conflict")
    app.node.call("INCR", key)
    app.open_barrier("commit")
    app.finished("conflict", "dead")
    assert (app.runs().count("plain"), app.commits()) == (1, {"plain": 1, "watching": 1})


@pytest.mark.extended_except("sync")
def test_a_handler_that_blocks_beyond_its_time_limit_commits_nothing(app):
    app.add("a", "execute", block=0.1)
    app.worker("--time-limit", 0.05)
    assert "time limit" in app.finished("a", "dead")["reason"]
    assert app.commits() == {}


@pytest.mark.extended_except("asyncio")
def test_dependent_jobs_are_added_together_or_not_at_all(app):
    jobs = [{"data": 1, "id": "a"}, {"data": 2, "id": "b", "cron": "never"}, {"data": 3, "id": "c", "after": ["a", "b"]}]
    with pytest.raises(ClientError, match="(?i)cron"):
        app.call("producer", "add_many", jobs)
    assert (app.job("a"), app.job("c")) == ({}, {})


@pytest.mark.extended_except("sync-inline", "node-inline")
@in_both_modes
def test_no_job_starts_after_pause_has_returned(app, mode):
    # With attempts to spare, short jobs are prefetched and start without a round trip.
    before, after = ([f"{name}{number}" for number in range(count)] for name, count in (("before", 20), ("after", 10)))
    for ids, task in ((before, "count"), (["pause"], "pause"), (after, "count")):
        app.add_all(dict.fromkeys(ids, {"transaction": False}), task, tries=3)
    app.worker(*mode)
    app.finished("pause")
    eventually(lambda: not app.jobs("taken"), "the prefetched jobs have returned")
    assert app.runs() == [*before, "pause"]

    app.node.call("QJOB", "RESUME", app.work, "*")
    assert {app.finished(job_id)["tries"] for job_id in after} == {1}
    # The jobs have kept their order.
    assert app.runs() == [*before, "pause", *after]


@pytest.mark.extended_except("asyncio")
@pytest.mark.parametrize("app", ["asyncio", "node"], indirect=True)
def test_a_claim_that_arrives_while_a_handler_blocks_obeys_a_pause(app):
    app.add_all({"a": {"barrier": "end"}}, "block")
    app.worker("--concurrency", 2)
    app.wait_event("a")
    # The worker's open QPOP claims it.
    app.add_all({"b": {"transaction": False}}, "count")
    app.node.call("QJOB", "PAUSE", app.work, "*")
    # As long as `pause()` waits.
    time.sleep(0.25)
    app.open_barrier("end")

    app.finished("a")
    eventually(lambda: not app.jobs("taken"), "the claim has returned")
    assert "b" not in app.runs()


@pytest.mark.extended_except("node")
@pytest.mark.parametrize("app", ["asyncio", "node"], indirect=True)
def test_a_claim_is_confirmed_again_after_another_handler_has_blocked(app):
    app.add_all(dict.fromkeys("ab", {"barrier": "end"}), "block")
    app.worker("--concurrency", 2)
    app.wait_event("a")
    app.node.call("QJOB", "ABORT", app.work, "b")
    # The confirmation of a claim is valid for 100 ms.
    time.sleep(0.1)
    app.open_barrier("end")

    app.add("c")
    app.finished("c")
    assert app.runs() == ["a", "c"]


# Identity and results.


@pytest.mark.extended_except("node")
def test_a_uid_names_one_job(app):
    first = app.call("count", "submit", {"result": "first"}, id="a")
    assert app.call("count", "submit", {"result": "duplicate"}, id="a") == first
    assert app.call("count", "add", {}, id="a") is None
    dependent = app.call("count", "submit", {}, after=[first], delay=LONG)
    app.call("producer", "start_worker")
    assert app.call(first, "result") == "first"
    second = app.call("count", "submit", {"result": "second"}, id="a")
    assert (app.call(second, "result"), app.call(first, "result"), app.call("work", "result", "a")) == ("second", "first", "second")
    assert [(event["id"], event["uid"]) for event in app.events()] == [("a", first), ("a", second)]
    info = app.call(dependent, "info")
    assert (info["uid"], info["task"], info["inputs"]) == (dependent, "count", [first])
    for taken in (info["id"], first):
        with pytest.raises(ClientError, match="ID"):
            app.call("count", "add", {}, id=taken)


@pytest.mark.extended_except("sync")
def test_waiters_share_connections_and_do_not_poll(app, relay):
    jobs = {f"job{number}": {"result": number} for number in range(40)}
    app.add_all(jobs)
    app.send("producer", "results", list(jobs))
    eventually(lambda: relay.count(b"QWAIT"), "the producer waits")
    time.sleep(0.5)
    assert relay.count(b"QINFO") <= 2 * len(jobs)
    assert int(app.node.info("clients")["blocked_clients"]) <= 8
    app.connect_to(f"127.0.0.1:{app.node.port}")
    app.worker()
    assert app.receive() == list(range(40))
    assert relay.count(b"QINFO") <= 4 * len(jobs)


@pytest.mark.extended_except("asyncio")
def test_a_wait_ends_without_a_result(app):
    uid = app.call("work", "submit", {}, task="fail", tries=1)
    with pytest.raises(ClientError, match="^TimeoutError"):
        app.call(uid, "result", timeout=0.05)
    with pytest.raises(ClientError, match="^JobNotFound"):
        app.call("work", "result", "missing")
    app.call("producer", "start_worker")
    with pytest.raises(ClientError, match="^JobFailed.*out of paper"):
        app.call(uid, "result")
    assert f"{app.client}_app" in app.call(uid, "info")["trace"]


# Tasks and the worker command.


@pytest.mark.extended_except("node")
def test_a_worker_serves_the_tasks_of_several_queues_for_another_client(app):
    app.worker(client=CLIENTS[CLIENTS.index(app.client) - 1])
    assert app.call(app.call("count", "submit", {"result": [1, "é"]}), "result") == [1, "é"]
    assert app.call(app.call("echo", "submit", {"to": "ann"}), "result") == {"to": "ann"}
    app.add("a", "misspelled")
    assert "misspelled" in app.finished("a", "dead")["reason"]
    assert [event["task"] for event in app.events()] == ["count"]


@pytest.mark.extended_except("sync")
def test_the_worker_command_reports_a_mistake_in_one_line(app):
    for number, (flags, word) in enumerate([(["--queues", "misspelled"], "misspelled"), (["--concurrency", 0], "concurrency")]):
        assert app.worker(*flags).wait(PATIENCE) == 2
        [message] = app.log().splitlines()[number:]
        assert word in message


@pytest.mark.extended_except("asyncio-*")
@in_both_modes
def test_the_outcomes_of_a_handler(app, mode):
    app.add("later", "fail", tries=5, error="later")
    app.add("permanent", "fail", tries=5, error="permanent")
    app.add("error", "fail")
    app.add("large", tries=5, result_size=(1 << 20) + 1)
    app.add("good", "forward", progress=50)
    worker = app.worker("--concurrency", 1, *mode)
    assert app.finished("good")["progress"] == "50"
    assert [app.finished(job_id, "dead")["tries"] for job_id in ("permanent", "error", "large")] == [1, 1, 1]
    eventually(lambda: app.job("later")["state"] == "delayed", "the retry is scheduled")
    assert app.job("later")["due-ms"] / 1000 > time.time() + LONG / 2
    failed = app.job("error")
    assert "out of paper" in failed["reason"] and f"{app.client}_app" in failed["trace"]
    assert (app.commits(), app.job("good", app.other)["job"]) == ({"good": 1}, '"good"')
    [pid] = {event["pid"] for event in app.events()}
    assert (pid != worker.pid) == bool(mode)


@pytest.mark.extended_except("node")
def test_a_job_has_its_own_attempts_and_backoff(app):
    app.call("work", "configure", tries=1, backoff=LONG)
    app.call("work", "add", {}, id="a", task="fail", tries=3, backoff=0.01)
    app.call("work", "add", {}, id="b", task="fail")
    app.call("producer", "start_worker")
    for job_id, tries in (("a", 3), ("b", 1)):
        app.finished(job_id, "dead")
        assert app.call("work", "job", job_id)["max_attempts"] == tries
        seen = [(event["attempts"], event["max_attempts"]) for event in app.events() if event["id"] == job_id]
        assert seen == [(attempt + 1, tries) for attempt in range(tries)]


@pytest.mark.extended_except("sync")
def test_the_time_limit_of_a_task_interrupts_its_handler(app):
    app.call("limited", "add", {"barrier": "never"}, id="a")
    app.call("producer", "start_worker")
    job = app.finished("a", "dead")
    assert job["tries"] == 2 and "exceeded its time limit" in job["reason"]
    app.wait_event("a", "interrupted")
    assert app.commits() == {}


@pytest.mark.extended_except("asyncio")
def test_cancelling_a_running_job_interrupts_its_handler(app):
    app.worker("--concurrency", 2, "--visibility-timeout", LONG)
    uids = {job_id: app.call("count", "submit", {"barrier": "never"}, id=job_id) for job_id in "ab"}
    eventually(lambda: app.run_count() == 2, "both jobs run")
    assert app.call("work", "cancel", "a") == 0
    assert app.call("work", "cancel", "a", running=True) and app.call(uids["b"], "cancel")
    for job_id in uids:
        app.wait_event(job_id, "interrupted")
    app.add("c")
    app.finished("c")
    assert (app.job("a"), app.job("b"), app.commits()) == ({}, {}, {"c": 1})


@pytest.mark.extended_except("node-*")
@in_both_modes
def test_sigterm_to_the_process_group_lets_running_jobs_finish(app, relay, mode):
    app.add("a", barrier="signalled")
    app.add("b")
    worker = app.worker("--concurrency", 1, *mode, process_group=0)
    pid = app.wait_event("a")["pid"]
    os.killpg(worker.pid, signal.SIGTERM)
    renewals = relay.count(START)
    eventually(lambda: relay.count(START) > renewals, "the worker still renews its claim")
    app.open_barrier("signalled")
    assert worker.wait(PATIENCE) == 0
    assert (app.job("a")["state"], app.commits()["a"], app.jobs("taken"), app.jobs("dead")) == ("done", 1, [], [])
    eventually(lambda: not is_running(pid), "the handler's process has ended")


@pytest.mark.extended_except("sync")
def test_the_shutdown_timeout_returns_a_job_with_its_attempt(app):
    app.add("a", barrier="never")
    worker = app.worker("--shutdown-timeout", 0.1, "--visibility-timeout", LONG)
    app.wait_event("a")
    terminate(worker)
    eventually(lambda: app.job("a")["state"] == "waiting", "the job is back in the queue")
    assert (app.job("a")["tries"], app.commits()) == (0, {})


# Child processes.


@pytest.mark.extended_except("asyncio")
def test_a_crash_of_a_child_process_fails_one_attempt(app):
    app.add("a", barrier="crashed")
    app.add("b", "crash")
    app.add("c")
    app.worker("--processes", "--concurrency", 2, "--visibility-timeout", LONG)
    app.finished("b", "dead")
    app.finished("c")
    app.open_barrier("crashed")
    app.finished("a")
    assert app.commits() == {"a": 1, "c": 1}


@pytest.mark.extended_except("node")
def test_the_time_limit_kills_a_child_process(app):
    app.add("a", "hang")
    app.worker("--processes", "--time-limit", 0.5)
    assert "exceeded its time limit" in app.finished("a", "dead")["reason"]
    pid = app.wait_event("a")["pid"]
    eventually(lambda: not is_running(pid), "the child process has ended")


@pytest.mark.extended_except("sync")
def test_a_child_process_ends_with_its_job_and_with_its_parent(app):
    app.add_all({"a": {}, "b": {}}, "hang")
    worker = app.worker("--processes", "--concurrency", 1)
    for job_id, end in (("a", lambda: app.node.call("QJOB", "ABORT", app.work, "a")), ("b", worker.kill)):
        pid = app.wait_event(job_id)["pid"]
        end()
        eventually(lambda: not is_running(pid), f"the child process of job {job_id} has ended")


# Connections and options.


@pytest.fixture(scope="module")
def encrypted(tmp_path_factory):
    """Three nodes, the TLS port of the last, and the file of the certificate authority."""
    directory = tmp_path_factory.mktemp("encrypted")
    tls.make(directory / "tls", "init", "localhost")
    with Cluster(directory) as cluster:
        for _ in range(3):
            port = next(cluster.ports)
            cluster.add(*tls.settings(directory / "tls", port, cluster_announce_hostname="localhost")).wait_answers()
        cluster.wait_voters(3)
        cluster.leader().call("ACL", "SETUSER", "app", "on", ">p@ss", "~*", "+@all")
        yield cluster, port, directory / "tls" / "ca.crt"


@pytest.mark.extended_except("asyncio")
def test_a_client_with_one_tls_url_discovers_the_other_nodes(app, encrypted):
    cluster, port, ca = encrypted
    app.node, given = cluster.nodes[0], cluster.nodes[-1]
    if not given.alive:
        given.restart()
    app.connect_to(f"rediss://app:p%40ss@localhost:{port}/0", ca=str(ca))
    app.worker()
    app.add("a")
    app.finished("a")
    given.kill()
    cluster.leader()
    app.add("b")
    app.finished("b")
    assert any(b"user=app" in node.call("CLIENT", "LIST") for node in cluster.running)


@pytest.mark.extended_except("node")
def test_a_user_with_the_commands_of_cluster_version_7_can_run_jobs(app):
    commands = "once multi exec qadd qpop qack qmack qcomplete qmcomplete qprogress qinfo extend release hincrby info @connection"
    app.node.call("ACL", "SETUSER", app.client, "on", ">secret", f"~{app.prefix}*", *(f"+{name}" for name in commands.split()))
    app.connect_to(f"redis://{app.client}:secret@127.0.0.1:{app.node.port}")
    app.call("producer", "start_worker_without_tasks", visibility_timeout=3)
    app.call("work", "add", {"barrier": "renewed", "progress": 50, "result": 7}, id="a")
    renewals = app.node.info("commandstats").get("cmdstat_extend")
    app.send("work", "result", "a")
    eventually(lambda: app.node.info("commandstats").get("cmdstat_extend") != renewals, "the worker renews its claim")
    app.open_barrier("renewed")
    assert (app.receive(), app.runs(), app.commits()) == (7, ["a"], {"a": 1})


@pytest.mark.extended_except("sync")
def test_a_cache_fails_open_without_a_database(app, relay):
    assert [app.call("producer", "cached", value, fail_open=True) for value in (1, 2)] == [1, 1]
    relay.close()
    assert app.call("producer", "cached", 3, fail_open=True) == 3


@pytest.mark.extended_except("asyncio")
def test_a_cache_fails_open_above_maxmemory(app, make_cluster):
    [node] = make_cluster().start(1).nodes
    node.call("SET", "large", "x" * (2 << 20))
    node.call("CONFIG", "SET", "maxmemory", 1)
    app.connect_to(f"127.0.0.1:{node.port}")
    with pytest.raises(ClientError, match="maxmemory"):
        app.call("producer", "cached", 1)
    assert [app.call("producer", "cached", value, fail_open=True) for value in (2, 3)] == [2, 3]


@pytest.mark.extended_except("node")
def test_an_unknown_option_is_reported(app):
    with pytest.raises(ClientError, match="^TypeError.*attempts"):
        app.call("work", "add", {}, attempts=3)
    if app.client == "node":
        app.call("producer", "start_worker", limiter=5)
        eventually(lambda: "limiter" in app.log(), "a warning names the option")
    else:
        with pytest.raises(ClientError, match="^TypeError.*limiter"):
            app.call("producer", "start_worker", limiter=5)


@pytest.mark.extended_except("sync")
def test_the_forms_of_a_cron_expression(app):
    forms = {
        "30 3 * * mon-sun": lambda due: (due.hour, due.minute) == (3, 30),
        "0 0 ? * sat-sun": lambda due: due.weekday() >= 5,
        "@daily": lambda due: (due.hour, due.minute) == (0, 0),
        "15 30 3 * * *": lambda due: (due.hour, due.minute, due.second) == (3, 30, 15),
        "0 0 L * *": lambda due: (due + timedelta(days=1)).day == 1,
        "0 0 * * fri#2": lambda due: due.weekday() == 4 and 8 <= due.day <= 14,
    }
    for cron, matches in forms.items():
        app.call("count", "add", {}, id=cron, cron=cron)
        assert matches(datetime.fromtimestamp(app.call("work", "job", cron)["due"], UTC)), cron
    app.call("count", "add", {"result": 7}, id="tick", cron="* * * * * *")
    app.call("producer", "start_worker")
    assert app.call("work", "result", "tick") == 7
