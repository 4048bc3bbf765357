"""A worker that runs the jobs of a queue in threads."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

import redis

from ._protocol import RAW, Deadline, Line, log, pauses
from ._worker_state import ClaimedJob, WorkerState
from ._worker_state import WorkerOptions as WorkerOptions
from .serializers import JSON, Serializer


class Job(ClaimedJob):
    """The argument of a handler."""

    @property
    def transaction(self) -> redis.client.Pipeline:
        """The commands added to it take effect exactly once, together with the acknowledgement. Do not execute it."""
        transaction: redis.client.Pipeline = self._open_transaction()
        return transaction

    def progress(self, value: Any) -> None:
        """Stores the progress, which `Queue.job` reports. It can have up to 4 KiB."""
        self._db.execute_command(*self._progress_line(value))


class Worker(WorkerState[Job]):
    """Calls `handler` for the jobs of a queue, or of one `group`, in up to `concurrency` threads.

    A job completes when its handler returns. The return value is its result, unless `keep_results` is false. An exception fails the attempt.
    The worker renews its claims, so `visibility_timeout` is only the time after which the jobs of a crashed worker are redelivered.
    """

    def __init__(
        self, db: redis.Redis, queue: str, handler: Callable[[Job], Any], *,
        concurrency: int = 1, visibility_timeout: float = 30, group: str | None = None, keep_results: bool = True, serializer: Serializer = JSON,
    ) -> None:
        super().__init__(queue, serializer, concurrency, visibility_timeout, group, keep_results)
        self._db, self._handler = db, handler
        # Claims and renewals need no ONCE. It would make the server store the payloads a second time.
        self._plain = redis.Redis(connection_pool=db.connection_pool)
        self._ready: SimpleQueue[Job | None] = SimpleQueue()
        self._changed = threading.Condition()
        self._stopping, self._stopped = threading.Event(), threading.Event()
        self._claimer = threading.Thread(target=self._claim, name=f"quorate-claim-{queue}", daemon=True)

    def start(self) -> Worker:
        """Starts the worker in the background. A worker can be started once."""
        self._claimer.start()
        for target in (self._renew, *[self._work] * self._concurrency):
            threading.Thread(target=target, name=f"quorate-worker-{self.queue}", daemon=True).start()
        return self

    def run(self, shutdown_timeout: float | None = None) -> None:
        """Runs the worker until `stop` is called or, in the main thread, until SIGTERM or SIGINT. A second signal has its usual effect."""
        is_main = threading.current_thread() is threading.main_thread()
        signals: list[int] = []
        handlers = {number: signal.signal(number, lambda number, _: signals.append(number)) for number in (signal.SIGTERM, signal.SIGINT) if is_main}
        try:
            self.start()
            # A signal handler must not take the lock of an event, so it cannot wake this thread.
            while not signals and not self._stopping.wait(0.1):
                pass
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)
        self.stop(shutdown_timeout)

    def stop(self, timeout: float | None = None) -> bool:
        """Stops claiming jobs, and waits for the running ones. Do not call it from a handler.

        Returns False if some were still running after `timeout` seconds. They are marked as lost, and are redelivered after their visibility timeout.
        """
        deadline = Deadline(timeout)
        with self._changed:
            self._stopping.set()
            self._changed.notify_all()
        if self._claimer.is_alive():
            self._claimer.join(timeout)
        with self._changed:
            is_idle = self._changed.wait_for(lambda: not self._claims, None if timeout is None else deadline.left())
            for job in self._claims.values():
                job.is_lost = True
        self._stopped.set()
        for _ in range(self._concurrency):
            self._ready.put(None)
        return is_idle

    def __enter__(self) -> Worker:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _claim(self) -> None:
        waits = pauses(0.05, 2)
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._room() or self._stopping.is_set())
            if self._stopping.is_set():
                return
            try:
                replies = self._plain.execute_command(*self._claim_line(self._db), **RAW) or ()
            except redis.RedisError as error:
                log.warning("could not claim jobs of %s: %s", self.queue, error)
                self._stopping.wait(next(waits))
                continue
            waits = pauses(0.05, 2)
            for job in (Job(self._db, self.queue, self._serializer, reply) for reply in replies):
                if not self._accept(job):
                    self._release(job, ["RELEASE", self.queue, job.token, "SILENT"])

    def _accept(self, job: Job) -> bool:
        with self._changed:
            if self._stopping.is_set():
                return False
            self._claims[job.token] = job
            self._ready.put(job)
            return True

    def _renew(self) -> None:
        while not self._stopped.wait(self._visibility_timeout / 3):
            try:
                with self._plain.pipeline(transaction=False) as pipeline:
                    self._record_renewals(self._queue_renewals(pipeline), pipeline.execute(raise_on_error=False))
            except redis.RedisError as error:
                log.warning("could not renew the jobs of %s: %s", self.queue, error)

    def _work(self) -> None:
        while (job := self._ready.get()) is not None:
            try:
                self._complete(job, self._handler(job))
            # SystemExit would otherwise end this thread.
            except BaseException as error:
                self._release(job, self._failure(job, error))
            finally:
                with self._changed:
                    del self._claims[job.token]
                    self._changed.notify_all()

    def _complete(self, job: Job, result: Any) -> None:
        if job.is_lost:
            # The handler may have returned early.
            return self._release(job, ["RELEASE", self.queue, job.token, "SILENT"])
        line = self._acknowledgement(job, result)
        try:
            if job._transaction is None:
                self._db.execute_command(*line)
            else:
                job._transaction.execute_command(*line)
                self._report_writes(job, job._transaction.execute(raise_on_error=False))
        except redis.RedisError as error:
            if not self._drops_result(job, error):
                raise
            self._db.execute_command("QACK", self.queue, job.token)

    def _release(self, job: Job, line: Line) -> None:
        try:
            self._db.execute_command(*line)
        except redis.RedisError as error:
            self._release_failed(job, error)
