"""A worker that runs the jobs of a queue in threads or in child processes."""

from __future__ import annotations

import redis

from ._core.handlers import BaseJob
from ._core.worker import BaseWorker
from ._core.worker import WorkerOptions as WorkerOptions
from ._runtime import THREADS, blocking


class Job(BaseJob):
    """The argument of a handler."""

    _runtime = THREADS

    progress = blocking(BaseJob._progress)

    @property
    def transaction(self) -> redis.client.Pipeline:
        """The commands added to it take effect exactly once, together with the acknowledgement. `execute` raises TypeError."""
        transaction: redis.client.Pipeline = self._open_transaction()
        return transaction


class Worker(BaseWorker[redis.Redis, Job]):
    """Calls `handler` for the jobs of a queue, or of one `group`, in up to `concurrency` threads or, with `processes`, child processes.

    A job completes when its handler returns. The return value is its result, unless `keep_results` is false. An exception fails the attempt.
    So does a handler that exceeds `time_limit`: its child process is killed, whereas a thread only sees `job.is_lost`.

    The worker renews its claims, so `visibility_timeout` is only the time after which the jobs of a crashed worker are redelivered.
    While jobs take less than 10 ms, it claims up to `prefetch` jobs ahead, by default three times `concurrency`.
    """

    _runtime, _job_class = THREADS, Job

    run = blocking(BaseWorker._run)
    stop = blocking(BaseWorker._stop)

    def __enter__(self) -> Worker:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()
