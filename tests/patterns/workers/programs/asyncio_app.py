"""sync_app.py for asyncio."""

import asyncio
import os
import signal
import time
from typing import Any

import quorate
from app_environment import NODES, OPTIONS, PREFIX, block_forever, is_blocked, record
from quorate.asyncio import Job, Queue, connect

db = connect(*NODES, **OPTIONS)
work, other = Queue(db, f"{PREFIX}work"), Queue(db, f"{PREFIX}other")


async def run(job: Job) -> Any:
    record("started", job)
    if "progress" in job.data:
        await job.progress(job.data["progress"])
    try:
        while is_blocked(job):
            await asyncio.sleep(0.05)
    except asyncio.CancelledError:
        record("interrupted", job)
        raise
    if job.data.get("transaction", True):
        job.transaction.hincrby(f"{PREFIX}commits", job.id, 1)
    return "x" * job.data["result_size"] if "result_size" in job.data else job.data.get("result")


count = work.task(name="count")(run)
limited = work.task(name="limited", tries=2, backoff=0.01, time_limit=0.2)(run)


@other.task
async def echo(job: Job) -> Any:
    return job.data


@work.task
async def forward(job: Job) -> None:
    await run(job)
    echo.add_to(job.transaction, job.id, id=job.id)


@work.task
async def execute(job: Job) -> None:
    if "watch" in job.data:
        await job.transaction.watch(job.data["watch"])
        job.transaction.multi()
    await run(job)
    time.sleep(job.data.get("block", 0))
    for line in job.data.get("commands", []):
        job.transaction.execute_command(*(job.token if word == "TOKEN" else word for word in line))


@work.task
async def pause(job: Job) -> None:
    await run(job)
    await work.pause()


@work.task
async def fail(job: Job) -> None:
    await run(job)
    errors = {"permanent": quorate.PermanentError("no such address"), "later": quorate.RetryAfter(1800, "busy"), "exit": SystemExit("exit")}
    raise errors.get(job.data.get("error"), ValueError("out of paper"))


@work.task
async def crash(job: Job) -> None:
    record("started", job)
    os.kill(os.getpid(), signal.SIGKILL)


@work.task
async def block(job: Job) -> None:
    record("started", job)
    while is_blocked(job):
        time.sleep(0.01)


@work.task
async def hang(job: Job) -> None:
    record("started", job)
    block_forever()
