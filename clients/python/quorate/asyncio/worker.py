"""A worker that runs the jobs of a queue in asyncio tasks."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import redis.asyncio

from .._protocol import RAW, Line, log, pauses
from .._worker_state import ClaimedJob, WorkerState
from .._worker_state import WorkerOptions as WorkerOptions
from ..serializers import JSON, Serializer


class Job(ClaimedJob):
    """The argument of a handler."""

    @property
    def transaction(self) -> redis.asyncio.client.Pipeline:
        """The commands added to it take effect exactly once, together with the acknowledgement. Do not execute it."""
        transaction: redis.asyncio.client.Pipeline = self._open_transaction()
        return transaction

    async def progress(self, value: Any) -> None:
        """Stores the progress, which `Queue.job` reports. It can have up to 4 KiB."""
        await self._db.execute_command(*self._progress_line(value))


class Worker(WorkerState[Job]):
    """Like `quorate.Worker`, with a coroutine function as the handler. A task renews the claims, so a handler must not block the event loop."""

    def __init__(
        self, db: redis.asyncio.Redis, queue: str, handler: Callable[[Job], Awaitable[Any]], *,
        concurrency: int = 1, visibility_timeout: float = 30, group: str | None = None, keep_results: bool = True, serializer: Serializer = JSON,
    ) -> None:
        super().__init__(queue, serializer, concurrency, visibility_timeout, group, keep_results)
        self._db, self._handler = db, handler
        # Claims and renewals need no ONCE. It would make the server store the payloads a second time.
        self._plain = redis.asyncio.Redis(connection_pool=db.connection_pool)
        self._changed, self._stopping = asyncio.Event(), asyncio.Event()
        # The task that claims jobs, and one task for each job.
        self._tasks: set[asyncio.Task[None]] = set()
        self._renewer: asyncio.Task[None] | None = None

    def start(self) -> Worker:
        """Starts the worker in the running event loop. A worker can be started once."""
        if self._renewer is not None:
            raise RuntimeError("the worker has already been started")
        self._renewer = asyncio.create_task(self._renew())
        self._track(asyncio.create_task(self._claim()))
        return self

    async def run(self, shutdown_timeout: float | None = None) -> None:
        """Runs the worker until `stop` is called or, in the main thread, until SIGTERM or SIGINT. A second signal has its usual effect."""
        loop, is_main = asyncio.get_running_loop(), threading.current_thread() is threading.main_thread()
        self.start()
        handlers = {
            number: signal.signal(number, lambda *_: loop.call_soon_threadsafe(self._stopping.set)) for number in (signal.SIGTERM, signal.SIGINT) if is_main
        }
        try:
            await self._stopping.wait()
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)
            await self.stop(shutdown_timeout)

    async def stop(self, timeout: float | None = None) -> bool:
        """Stops claiming jobs, and waits for the running ones. Do not call it from a handler.

        Returns False if some were still running after `timeout` seconds. Their tasks are cancelled, and the jobs return to the queue.
        """
        self._stopping.set()
        self._changed.set()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout)
        is_idle = not self._claims
        for job in self._claims.values():
            job.is_lost = True
        tasks = [*self._tasks, *([self._renewer] if self._renewer else [])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        return is_idle

    async def __aenter__(self) -> Worker:
        return self.start()

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    def _track(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _claim(self) -> None:
        waits = pauses(0.05, 2)
        while not self._stopping.is_set():
            if not self._room():
                self._changed.clear()
                await self._changed.wait()
                continue
            try:
                replies = await self._plain.execute_command(*self._claim_line(self._db), **RAW) or ()
            except redis.RedisError as error:
                log.warning("could not claim jobs of %s: %s", self.queue, error)
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._stopping.wait(), next(waits))
                continue
            waits = pauses(0.05, 2)
            for job in (Job(self._db, self.queue, self._serializer, reply) for reply in replies):
                if self._stopping.is_set():
                    await self._release(job, ["RELEASE", self.queue, job.token, "SILENT"])
                else:
                    self._claims[job.token] = job
                    self._track(asyncio.create_task(self._work(job)))

    async def _renew(self) -> None:
        while self._claims or not self._stopping.is_set():
            await asyncio.sleep(self._visibility_timeout / 3)
            try:
                async with self._plain.pipeline(transaction=False) as pipeline:
                    self._record_renewals(self._queue_renewals(pipeline), await pipeline.execute(raise_on_error=False))
            except redis.RedisError as error:
                log.warning("could not renew the jobs of %s: %s", self.queue, error)

    async def _work(self, job: Job) -> None:
        try:
            await self._complete(job, await self._handler(job))
        except (Exception, asyncio.CancelledError) as error:
            is_interrupted = job.is_lost and isinstance(error, asyncio.CancelledError)
            await self._release(job, ["RELEASE", self.queue, job.token, "SILENT"] if is_interrupted else self._failure(job, error))
        finally:
            del self._claims[job.token]
            self._changed.set()

    async def _complete(self, job: Job, result: Any) -> None:
        if job.is_lost:
            # The handler may have returned early.
            return await self._release(job, ["RELEASE", self.queue, job.token, "SILENT"])
        line = self._acknowledgement(job, result)
        try:
            if job._transaction is None:
                await self._db.execute_command(*line)
            else:
                job._transaction.execute_command(*line)
                self._report_writes(job, await job._transaction.execute(raise_on_error=False))
        except redis.RedisError as error:
            if not self._drops_result(job, error):
                raise
            await self._db.execute_command("QACK", self.queue, job.token)

    async def _release(self, job: Job, line: Line) -> None:
        try:
            await self._db.execute_command(*line)
        except redis.RedisError as error:
            self._release_failed(job, error)
