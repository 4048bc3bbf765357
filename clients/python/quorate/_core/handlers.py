"""A claimed job, the call of its handler, and the outcome of that call."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import threading
import traceback
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import redis

from ..errors import PermanentError, RetryAfter
from ..serializers import Serializer
from .client import Client, Transaction
from .protocol import Line, is_backpressure, is_transport_error, log, ms, options, pauses, text
from .recording import Recording, result_of
from .runtime import Runtime

_DELAY_SECONDS_MAX = 366 * 86_400
_RESULT_BYTES_MAX = 1 << 20
_TRACE_BYTES_MAX = 16 << 10


class BaseJob:
    _runtime: Runtime

    def __init__(self, db: Any, queue: str, serializer: Serializer, reply: Any) -> None:
        self._db, self._serializer, self.queue, self._reply = db, serializer, queue, reply
        self.token: int = reply[0]
        """The fencing token of this claim."""
        self.id = text(reply[1])
        self.payload: bytes = reply[2]
        self.attempts: int = reply[3]
        """The number of attempts, including this one."""
        self.due: float = reply[4] / 1000
        # Whether QSTART counts the attempt. Otherwise QPOP has counted it, and has not reported the following fields.
        self._uses_start = len(reply) > 5
        uid, task, max_attempts, must_confirm = reply[5:9] if self._uses_start else ("", "", None, False)
        self.uid, self.task, self._must_confirm = text(uid), text(task), bool(must_confirm)
        self.max_attempts: int | None = max_attempts
        self.is_lost = False
        """True once the worker no longer has the claim, as after a cancellation or the time limit. The handler should return early."""
        self._recording: Recording | None = None
        self._transaction: Any = None
        self._has_returned = False
        # The threads of a handler must get the same transaction.
        self._opening = threading.Lock()

    @functools.cached_property
    def data(self) -> Any:
        """The deserialized payload."""
        try:
            return self._serializer.loads(self.payload)
        except Exception as error:
            raise PermanentError(f"the payload cannot be deserialized: {error}") from error

    def _open_transaction(self) -> Any:
        with self._opening:
            if self._recording is None:
                self._recording = Recording(Client(self._runtime, self._db))
                self._transaction = self._recording.guard()
                if self._has_returned:
                    self._recording.close()
        return self._transaction

    def _close_transaction(self) -> None:
        with self._opening:
            self._has_returned = True
            if self._recording:
                self._recording.close()

    async def _progress(self, value: Any) -> None:
        """Stores the progress, which `Queue.job` reports. It can have up to 4 KiB. The call waits while the cluster is unavailable."""
        for pause in pauses():
            try:
                await Client(self._runtime, self._db).command("QPROGRESS", self.queue, self.token, self._serializer.dumps(value))
                return
            except redis.RedisError as error:
                if is_backpressure(error):
                    log.warning("the progress of job %s of %s is dropped: %s", self.id, self.queue, error)
                    return
                if self.is_lost or not is_transport_error(error):
                    raise
            await self._runtime.sleep(pause)


class Success(NamedTuple):
    result: bytes | None
    """None if the worker keeps no results."""
    transaction: Transaction | None = None


@dataclasses.dataclass(frozen=True)
class Failure:
    """The arguments of RELEASE."""

    reason: str = ""
    mode: str = "FAIL"
    delay_ms: int | None = None
    trace: str = ""
    error: BaseException | None = None

    @classmethod
    def of(cls, error: BaseException) -> Failure:
        reason, delay = type(error).__name__, None
        try:
            reason = str(error) or reason
            delay = ms(min(max(error.seconds, 0), _DELAY_SECONDS_MAX)) if isinstance(error, RetryAfter) else None
        # The application's exception is faulty. The attempt has failed all the same.
        except Exception:
            pass
        return cls(reason, "FATAL" if isinstance(error, PermanentError) else "FAIL", delay, "".join(traceback.format_exception(error)), error)

    @classmethod
    def postponed(cls, reason: str) -> Failure:
        """The job is not at fault, and uses no attempt."""
        return cls(reason, "SILENT", 1000)

    def log(self, job: BaseJob) -> None:
        if self.mode != "SILENT":
            detail = self.reason if self.error else self.trace or self.reason
            log.warning("attempt %d of job %s of %s has failed: %s", job.attempts, job.id, job.queue, detail, exc_info=self.error)
        elif self.reason:
            log.warning("job %s of %s is postponed: %s", job.id, job.queue, self.reason)

    def line(self, job: BaseJob) -> Line:
        reason, trace = self.reason[:1000].encode(errors="replace"), self.trace.encode(errors="replace") if job._uses_start else b""
        # The start has the first cause, and the end has the last frames and the message.
        if len(trace) > _TRACE_BYTES_MAX:
            half = _TRACE_BYTES_MAX // 2 - 4
            trace = (trace[:half] + b"\n...\n" + trace[-half:]).decode(errors="ignore").encode()
        return ["RELEASE", job.queue, job.token, self.mode, *options(DELAY=self.delay_ms, REASON=reason or None, TRACE=trace or None)]


Outcome = Success | Failure

RETURNED = Failure(mode="SILENT")
"""The job returns to its queue at once, and uses no attempt."""


def check_time_limit(seconds: float | None) -> None:
    if seconds is not None and not seconds > 0:
        raise ValueError("time_limit must be positive")


def check_handler(runtime: Runtime, handler: object) -> None:
    if not callable(handler) or inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise TypeError(f"a handler must be a function that does not yield, not {handler!r}")
    runtime.check_function(handler)


async def call_handler(runtime: Runtime, handler: Callable[[Any], Any], argument: object) -> Any:
    result = await runtime.call(handler, argument)
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("the handler has returned a generator, whose code has not run")
    return result


class Handler(NamedTuple):
    function: Callable[[Any], Any]
    time_limit: float | None = None


@dataclasses.dataclass(frozen=True)
class Handlers:
    """Runs the handlers of a worker in this process."""

    client: Client
    tasks: Mapping[str, Handler]
    default: Callable[[Any], Any] | None
    keep_results: bool

    async def run(self, job: BaseJob) -> Outcome:
        runtime, function = self.client.runtime, self.tasks[job.task].function if job.task in self.tasks else self.default
        if function is None:
            return Failure(f"unknown task {job.task}: this worker has no handler for it" if job.task else "this worker has no handler for jobs without a task")
        try:
            try:
                result = result_of(await call_handler(runtime, function, job))
            finally:
                job._close_transaction()
            transaction = self._transaction_of(job)
            return Success(self._serialize(job, result) if self.keep_results else None, transaction)
        except BaseException as error:
            # An event loop runs its handlers in the thread that gets the signals.
            if runtime.can_cancel and isinstance(error, KeyboardInterrupt):
                raise
            return Failure.of(error)

    def _transaction_of(self, job: BaseJob) -> Transaction | None:
        if job._recording is None:
            return None
        job._recording.check_complete()
        pipeline = job._recording.pipeline
        return Transaction(self.client, pipeline) if len(pipeline) or pipeline.watching else None

    @functools.cached_property
    def _encoder(self) -> Any:
        return self.client.db.get_encoder()

    def _serialize(self, job: BaseJob, result: Any) -> bytes:
        try:
            data = bytes(self._encoder.encode(job._serializer.dumps(result)))
        except Exception as error:
            raise PermanentError(f"the result cannot be serialized: {error}") from error
        if len(data) > _RESULT_BYTES_MAX:
            raise PermanentError(f"the result of a job has at most 1 MiB, but this one has {len(data)} bytes")
        return data
