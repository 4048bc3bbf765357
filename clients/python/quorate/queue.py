"""A job queue, as producers and operators use it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Unpack

import redis

from ._core.queue import BaseJobHandle, BaseQueue, BaseTask
from ._runtime import THREADS, blocking, run
from .jobs import JobInfo, JobOptions, State
from .worker import Job, Worker, WorkerOptions


class JobHandle(BaseJobHandle):
    """The job with the UID `uid`. It never refers to another job with the same ID."""

    result = blocking(BaseJobHandle._result)
    info = blocking(BaseJobHandle._info)
    cancel = blocking(BaseJobHandle._cancel)


class Task(BaseTask):
    """A handler that `Queue.task` has registered under `name`. A call runs it directly."""

    add = blocking(BaseTask._add)

    def submit(self, data: Any = None, **options: Unpack[JobOptions]) -> JobHandle:
        """Like `Queue.submit`, for a job of this task."""
        return JobHandle(self._queue, run(self._submit(data, options)))


class Queue(BaseQueue[redis.Redis, Task]):
    """The queue at the key `name`. `serializer` encodes job data, results and progress."""

    _runtime, _task_class = THREADS, Task

    add = blocking(BaseQueue._add)
    add_many = blocking(BaseQueue._add_many)
    add_saga = blocking(BaseQueue._add_saga)
    job = blocking(BaseQueue._job)
    result = blocking(BaseQueue._result)
    counts = blocking(BaseQueue._counts)
    configure = blocking(BaseQueue._configure)
    cancel = blocking(BaseQueue._cancel)
    retry = blocking(BaseQueue._retry)
    pause = blocking(BaseQueue._pause)
    resume = blocking(BaseQueue._resume)

    def submit(self, data: Any, **options: Unpack[JobOptions]) -> JobHandle:
        """Adds a job and returns its handle. If a job with this ID is already waiting, it returns the handle of that job."""
        return JobHandle(self, run(self._submit(data, options)))

    def jobs(self, state: State) -> Iterator[JobInfo]:
        """Iterates over the jobs in a state."""
        cursor = b"0"
        while cursor:
            page, cursor = run(self._page(state, cursor))
            yield from page

    def worker(self, handler: Callable[[Job], Any] | None = None, **options: Unpack[WorkerOptions]) -> Worker:
        """Returns a worker that has not started yet. It runs the registered tasks, and passes all other jobs to `handler`."""
        return Worker(self.db, self.name, handler, serializer=self.serializer, _tasks=self._tasks, **options)
