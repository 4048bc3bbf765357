"""The application of the scenarios. asyncio_app.py and node_app.mjs have the same queues and tasks."""

import os
import signal
import time
from typing import Any

import quorate
from app_environment import NODES, OPTIONS, PREFIX, block_forever, is_blocked, record
from quorate import Job

db = quorate.connect(*NODES, **OPTIONS)
work, other = quorate.Queue(db, f"{PREFIX}work"), quorate.Queue(db, f"{PREFIX}other")


def run(job: Job) -> Any:
    record("started", job)
    if "progress" in job.data:
        job.progress(job.data["progress"])
    while is_blocked(job):
        if job.is_lost:
            record("interrupted", job)
            break
        time.sleep(0.05)
    if job.data.get("transaction", True):
        job.transaction.hincrby(f"{PREFIX}commits", job.id, 1)
    return "x" * job.data["result_size"] if "result_size" in job.data else job.data.get("result")


count = work.task(name="count")(run)
limited = work.task(name="limited", tries=2, backoff=0.01, time_limit=0.2)(run)


@other.task
def echo(job: Job) -> Any:
    return job.data


@work.task
def forward(job: Job) -> None:
    run(job)
    echo.add_to(job.transaction, job.id, id=job.id)


@work.task
def execute(job: Job) -> None:
    if "watch" in job.data:
        job.transaction.watch(job.data["watch"])
        job.transaction.multi()
    run(job)
    time.sleep(job.data.get("block", 0))
    for line in job.data.get("commands", []):
        job.transaction.execute_command(*(job.token if word == "TOKEN" else word for word in line))


@work.task
def pause(job: Job) -> None:
    run(job)
    work.pause()


@work.task
def fail(job: Job) -> None:
    run(job)
    errors = {"permanent": quorate.PermanentError("no such address"), "later": quorate.RetryAfter(1800, "busy"), "exit": SystemExit("exit")}
    raise errors.get(job.data.get("error"), ValueError("out of paper"))


@work.task
def crash(job: Job) -> None:
    record("started", job)
    os.kill(os.getpid(), signal.SIGKILL)


@work.task
def block(job: Job) -> None:
    record("started", job)
    while is_blocked(job):
        time.sleep(0.01)


@work.task
def hang(job: Job) -> None:
    record("started", job)
    block_forever()
