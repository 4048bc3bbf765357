"""A job queue as producers and operators use it, with its tasks and the handles of its jobs."""

from __future__ import annotations

import functools
import inspect
import warnings
from collections.abc import Callable, Iterable
from typing import Any, Generic, TypedDict, TypeVar, Unpack, overload

from ..errors import QuorateError
from ..jobs import JobInfo, JobOptions, NewJob, Settings, State, Step, settings_line
from ..serializers import JSON, Serializer
from .client import Client
from .handlers import Handler, check_handler, check_time_limit
from .protocol import PAUSE_SECONDS, RAW, as_dict, text
from .results import wait_for_result
from .runtime import Runtime

Db = TypeVar("Db")
TaskType = TypeVar("TaskType")


class TaskOptions(TypedDict, total=False):
    """`tries` and `backoff` are the defaults of the jobs that the task adds. `time_limit` overrides that of the worker."""

    tries: int | None
    backoff: float | None
    time_limit: float | None


class BaseQueue(Generic[Db, TaskType]):
    _runtime: Runtime
    _task_class: Callable[..., TaskType]

    def __init__(self, db: Db, name: str, *, serializer: Serializer = JSON) -> None:
        self._runtime.check_client(db)
        self.db, self.name, self.serializer = db, name, serializer
        self._tasks: dict[str, Handler] = {}

    @property
    def _client(self) -> Client:
        return Client(self._runtime, self.db)

    @overload
    def task(self, name: Callable[[Any], Any], **options: Unpack[TaskOptions]) -> TaskType: ...

    @overload
    def task(self, name: str | None = None, **options: Unpack[TaskOptions]) -> Callable[[Callable[[Any], Any]], TaskType]: ...

    def task(self, name: Any = None, **options: Unpack[TaskOptions]) -> Any:
        """A decorator that registers the handler of a task. The name defaults to that of the function."""
        if unknown := options.keys() - TaskOptions.__annotations__.keys():
            warnings.warn(f"unknown options of a task: {', '.join(sorted(unknown))}", stacklevel=2)
        check_time_limit(options.get("time_limit"))

        def register(name: str | None, function: Callable[[Any], Any]) -> TaskType:
            check_handler(self._runtime, function)
            if not (name := getattr(function, "__name__", "") if name is None else name):
                raise ValueError("a task needs a name")
            if name in self._tasks:
                raise ValueError(f"the queue {self.name} already has a task {name}")
            self._tasks[name] = Handler(function, options.get("time_limit"))
            return self._task_class(self, name, function, options)

        return register(None, name) if callable(name) else functools.partial(register, name)

    def add_to(self, transaction: Any, data: Any, **options: Unpack[JobOptions]) -> None:
        """Adds a job when the pipeline `transaction` is executed, such as the transaction of another job."""
        if inspect.iscoroutine(returned := transaction.execute_command(*NewJob(data, **options).line(self.name, self.serializer))):
            returned.close()
            raise TypeError("add_to needs a pipeline that buffers its commands")

    async def _add(self, data: Any, **options: Unpack[JobOptions]) -> str | None:
        """Adds a job and returns its ID. Returns None if a job with this ID is already waiting."""
        job_id = await self._client.command(*NewJob(data, **options).line(self.name, self.serializer))
        return None if job_id is None else text(job_id)

    async def _submit(self, data: Any, options: JobOptions) -> str:
        if (uid := await self._client.command(*NewJob(data, **options).line(self.name, self.serializer), "WITHUID")) is None:
            raise QuorateError(f"the ID {options.get('id')} belongs to a step of a saga")
        return text(uid)

    async def _add_many(self, jobs: Iterable[NewJob]) -> list[str | None]:
        """Adds jobs in one transaction. If the server refuses one of them, this method raises the error.

        The other jobs are added nevertheless, unless a job has `after`: it would not wait for a dependency that is missing.
        """
        client, jobs = self._client, list(jobs)
        transaction = client.db.pipeline()
        prefix = [["ATOMIC"]] if any(job.after for job in jobs) and await client.supports("ATOMIC") else []
        for line in (*prefix, *(job.line(self.name, self.serializer) for job in jobs)):
            transaction.execute_command(*line)
        replies = await self._runtime.request(transaction.execute())
        return [None if job_id is None else text(job_id) for job_id in replies[len(prefix) :]]

    async def _add_saga(self, saga_id: str, steps: Iterable[Step]) -> bool:
        """Starts a saga. Returns False if the queue has a running or a retained saga with this ID."""
        words = [word for step in steps for word in step.words(self.serializer)]
        return await self._client.command("QSAGA", self.name, saga_id, *words) is not None

    async def _job(self, job_id: str) -> JobInfo | None:
        """The job with this ID or UID."""
        reply = await self._client.command("QINFO", self.name, "ID", job_id, **RAW)
        return None if reply is None else JobInfo(reply, self.serializer)

    async def _result(self, job_id: str, timeout: float | None = None) -> Any:
        """Waits for the result of a job or a saga, or the last result of a recurring job. Raises JobFailed, JobNotFound or TimeoutError."""
        return await wait_for_result(self._client, self.name, job_id, self.serializer, timeout)

    async def _page(self, state: State, cursor: bytes) -> tuple[list[JobInfo], bytes]:
        """Some jobs in a state, and the next cursor. The first cursor is b"0", and the one after the last page is empty."""
        cursor, replies = await self._client.command("QINFO", self.name, "LIST", state, cursor, "COUNT", 100, **RAW) or (b"0", [])
        return [JobInfo(reply, self.serializer) for reply in replies], b"" if cursor == b"0" else cursor

    async def _counts(self) -> dict[str, int]:
        """The reply of QINFO. It is empty if the queue does not exist."""
        return as_dict(await self._client.command("QINFO", self.name) or [])

    async def _configure(self, **settings: Unpack[Settings]) -> None:
        """Changes settings of the queue. The others keep their values."""
        if settings:
            await self._client.command(*settings_line(self.name, settings))

    async def _cancel(self, job_id: str, *, running: bool = False) -> int:
        """Cancels a job, a schedule or a saga. Returns the number of jobs that changed. `*` stands for up to 10,000 jobs.

        With `running`, it also cancels a job that a worker has claimed. The worker notices that within about a second.
        """
        return int(await self._client.command("QJOB", "ABORT" if running else "CANCEL", self.name, job_id))

    async def _retry(self, job_id: str) -> int:
        """Requeues a dead-letter job. Returns the number of jobs that changed. `*` stands for up to 10,000 jobs."""
        return int(await self._client.command("QJOB", "RETRY", self.name, job_id))

    async def _pause(self) -> None:
        """Pauses the queue. It returns after 0.25 s, when the workers have stopped starting the jobs that they have claimed."""
        await self._client.command("QJOB", "PAUSE", self.name, "*")
        await self._runtime.sleep(PAUSE_SECONDS)

    async def _resume(self) -> None:
        await self._client.command("QJOB", "RESUME", self.name, "*")


class BaseTask:
    def __init__(self, queue: BaseQueue[Any, Any], name: str, function: Callable[[Any], Any], options: TaskOptions) -> None:
        functools.update_wrapper(self, function)
        self._queue, self.name, self._function = queue, name, function
        self._defaults: JobOptions = {"task": name, "tries": options.get("tries"), "backoff": options.get("backoff")}

    def __call__(self, job: Any) -> Any:
        return self._function(job)

    def add_to(self, transaction: Any, data: Any = None, **options: Unpack[JobOptions]) -> None:
        """Like `Queue.add_to`, for a job of this task."""
        self._queue.add_to(transaction, data, **self._defaults | options)

    async def _add(self, data: Any = None, **options: Unpack[JobOptions]) -> str | None:
        """Like `Queue.add`, for a job of this task."""
        return await self._queue._add(data, **self._defaults | options)

    async def _submit(self, data: Any, options: JobOptions) -> str:
        return await self._queue._submit(data, self._defaults | options)


class BaseJobHandle:
    def __init__(self, queue: BaseQueue[Any, Any], uid: str) -> None:
        self._queue, self.uid = queue, uid

    def __repr__(self) -> str:
        return f"<JobHandle {self.uid} of {self._queue.name}>"

    async def _result(self, timeout: float | None = None) -> Any:
        """Waits for the result. Raises JobFailed, JobNotFound or TimeoutError."""
        return await self._queue._result(self.uid, timeout)

    async def _info(self) -> JobInfo | None:
        return await self._queue._job(self.uid)

    async def _cancel(self) -> bool:
        """Cancels the job, even if it is running. Returns whether that has changed anything."""
        return await self._queue._cancel(self.uid, running=True) > 0
