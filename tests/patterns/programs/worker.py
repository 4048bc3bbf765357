"""A worker whose jobs count themselves: worker.py sync|asyncio ADDRESS... A job with the data "hang" never ends in its first attempt."""

import asyncio
import logging
import sys
import time

import quorate
import quorate.asyncio

flavor, *nodes = sys.argv[1:]
# Nothing reads the output before the end.
logging.disable()


def count(job):
    job.progress("started")
    time.sleep(3600 if (job.data, job.attempts) == ("hang", 1) else 0.05)
    job.transaction.hincrby("done", job.id, 1)


async def count_async(job):
    await job.progress("started")
    await asyncio.sleep(3600 if (job.data, job.attempts) == ("hang", 1) else 0.05)
    job.transaction.hincrby("done", job.id, 1)


if flavor == "sync":
    quorate.Queue(quorate.connect(*nodes), "work").worker(count, concurrency=4, visibility_timeout=1).run()
else:
    asyncio.run(quorate.asyncio.Queue(quorate.asyncio.connect(*nodes), "work").worker(count_async, concurrency=4, visibility_timeout=1).run())
