"""A job queue for asyncio, as producers and operators use it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Any, Unpack

import redis.asyncio

from .._protocol import RAW, Deadline, as_dict, pauses, text
from ..jobs import JobInfo, JobOptions, NewJob, Settings, State, Step, is_done, settings_line
from ..serializers import JSON, Serializer
from .worker import Job, Worker, WorkerOptions


class Queue:
    """The queue at the key `name`. `serializer` encodes job data, results and progress."""

    def __init__(self, db: redis.asyncio.Redis, name: str, *, serializer: Serializer = JSON) -> None:
        self.db, self.name, self.serializer = db, name, serializer

    async def add(self, data: Any, **options: Unpack[JobOptions]) -> str | None:
        """Adds a job and returns its ID. Returns None if a job with this ID is already waiting."""
        job_id = await self.db.execute_command(*NewJob(data, **options).line(self.name, self.serializer))
        return None if job_id is None else text(job_id)

    def add_to(self, transaction: redis.asyncio.client.Pipeline, data: Any, **options: Unpack[JobOptions]) -> None:
        """Adds a job when `transaction` is executed, such as that of another job."""
        transaction.execute_command(*NewJob(data, **options).line(self.name, self.serializer))

    async def add_many(self, jobs: Iterable[NewJob]) -> list[str | None]:
        """Adds jobs in one transaction. If the server refuses one of them, it adds the others, and this method raises the error."""
        async with self.db.pipeline() as transaction:
            for job in jobs:
                transaction.execute_command(*job.line(self.name, self.serializer))
            return [None if job_id is None else text(job_id) for job_id in await transaction.execute()]

    async def add_saga(self, saga_id: str, steps: Iterable[Step]) -> bool:
        """Starts a saga. Returns False if the queue has a running or a retained saga with this ID."""
        words = [word for step in steps for word in step.words(self.serializer)]
        return await self.db.execute_command("QSAGA", self.name, saga_id, *words) is not None

    def worker(self, handler: Callable[[Job], Awaitable[Any]], **options: Unpack[WorkerOptions]) -> Worker:
        """Returns a worker that has not started yet."""
        return Worker(self.db, self.name, handler, serializer=self.serializer, **options)

    async def job(self, job_id: str) -> JobInfo | None:
        reply = await self.db.execute_command("QINFO", self.name, "ID", job_id, **RAW)
        return None if reply is None else JobInfo(reply, self.serializer)

    async def result(self, job_id: str, timeout: float | None = None) -> Any:
        """Polls until a job or a saga has completed, and returns its result. Raises JobFailed, JobNotFound or TimeoutError."""
        deadline, waits = Deadline(timeout), pauses(0.005, 0.5)
        while not is_done(job_id, job := await self.job(job_id)):
            if not deadline.left():
                raise TimeoutError(f"job {job_id} has not completed")
            await asyncio.sleep(min(next(waits), deadline.left()))
        return job and job.result

    async def jobs(self, state: State) -> AsyncIterator[JobInfo]:
        """Iterates over the jobs in a state."""
        cursor = b"0"
        while page := await self.db.execute_command("QINFO", self.name, "LIST", state, cursor, "COUNT", 100, **RAW):
            for reply in page[1]:
                yield JobInfo(reply, self.serializer)
            if (cursor := page[0]) == b"0":
                return

    async def counts(self) -> dict[str, int]:
        """The reply of QINFO. It is empty if the queue does not exist."""
        return as_dict(await self.db.execute_command("QINFO", self.name) or [])

    async def configure(self, **settings: Unpack[Settings]) -> None:
        """Changes settings of the queue. The others keep their values."""
        if settings:
            await self.db.execute_command(*settings_line(self.name, settings))

    async def cancel(self, job_id: str) -> int:
        """Cancels a job, a schedule or a saga. Returns the number of jobs that changed. `*` stands for up to 10,000 jobs."""
        return int(await self.db.execute_command("QJOB", "CANCEL", self.name, job_id))

    async def retry(self, job_id: str) -> int:
        """Requeues a dead-letter job. Returns the number of jobs that changed. `*` stands for up to 10,000 jobs."""
        return int(await self.db.execute_command("QJOB", "RETRY", self.name, job_id))

    async def pause(self) -> None:
        await self.db.execute_command("QJOB", "PAUSE", self.name, "*")

    async def resume(self) -> None:
        await self.db.execute_command("QJOB", "RESUME", self.name, "*")
