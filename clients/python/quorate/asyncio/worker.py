"""A worker that runs the jobs of a queue in asyncio tasks."""

from __future__ import annotations

import redis.asyncio

from .._core.handlers import BaseJob
from .._core.worker import BaseWorker
from .._core.worker import WorkerOptions as WorkerOptions
from ._runtime import ASYNCIO


class Job(BaseJob):
    """The argument of a handler."""

    _runtime = ASYNCIO

    progress = BaseJob._progress

    @property
    def transaction(self) -> redis.asyncio.client.Pipeline:
        """The commands added to it take effect exactly once, together with the acknowledgement. `execute` raises TypeError."""
        transaction: redis.asyncio.client.Pipeline = self._open_transaction()
        return transaction


class Worker(BaseWorker[redis.asyncio.Redis, Job]):
    """Like `quorate.Worker`, with a coroutine function as the handler. A task renews the claims, so a handler must not block the event loop.

    The task of a handler is cancelled at its time limit, and shortly after its job was cancelled or lost.
    """

    _runtime, _job_class = ASYNCIO, Job

    run = BaseWorker._run
    stop = BaseWorker._stop

    async def __aenter__(self) -> Worker:
        return self.start()

    async def __aexit__(self, *_: object) -> None:
        await self.stop()
