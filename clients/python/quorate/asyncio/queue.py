"""A job queue for asyncio, as producers and operators use it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from typing import Any, Unpack

import redis.asyncio

from .._core.queue import BaseJobHandle, BaseQueue, BaseTask
from ..jobs import JobInfo, JobOptions, State
from ._runtime import ASYNCIO
from .worker import Job, Worker, WorkerOptions


class JobHandle(BaseJobHandle):
    """The job with the UID `uid`. It never refers to another job with the same ID."""

    result = BaseJobHandle._result
    info = BaseJobHandle._info
    cancel = BaseJobHandle._cancel


class Task(BaseTask):
    """A handler that `Queue.task` has registered under `name`. A call runs it directly."""

    add = BaseTask._add

    async def submit(self, data: Any = None, **options: Unpack[JobOptions]) -> JobHandle:
        """Like `Queue.submit`, for a job of this task."""
        return JobHandle(self._queue, await self._submit(data, options))


class Queue(BaseQueue[redis.asyncio.Redis, Task]):
    """Like `quorate.Queue`."""

    _runtime, _task_class = ASYNCIO, Task

    add = BaseQueue._add
    add_many = BaseQueue._add_many
    add_saga = BaseQueue._add_saga
    job = BaseQueue._job
    result = BaseQueue._result
    counts = BaseQueue._counts
    configure = BaseQueue._configure
    cancel = BaseQueue._cancel
    retry = BaseQueue._retry
    pause = BaseQueue._pause
    resume = BaseQueue._resume

    async def submit(self, data: Any, **options: Unpack[JobOptions]) -> JobHandle:
        """Adds a job and returns its handle. If a job with this ID is already waiting, it returns the handle of that job."""
        return JobHandle(self, await self._submit(data, options))

    async def jobs(self, state: State) -> AsyncIterator[JobInfo]:
        """Iterates over the jobs in a state."""
        cursor = b"0"
        while cursor:
            page, cursor = await self._page(state, cursor)
            for job in page:
                yield job

    def worker(self, handler: Callable[[Job], Any] | None = None, **options: Unpack[WorkerOptions]) -> Worker:
        """Returns a worker that has not started yet. It runs the registered tasks, and passes all other jobs to `handler`."""
        return Worker(self.db, self.name, handler, serializer=self.serializer, _tasks=self._tasks, **options)
