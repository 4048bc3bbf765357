"""What the synchronous and the asyncio worker have in common: their options, their claims, and the commands that end a job."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any, Generic, TypedDict, TypeVar

import redis

from ._protocol import Line, block_ms, is_stale_token, log, ms, options, text
from .errors import PermanentError, RetryAfter
from .serializers import Serializer

_CLAIM_COUNT_MAX = 1000
_DELAY_MS_MAX = 366 * 86_400_000


class WorkerOptions(TypedDict, total=False):
    """The options of `Queue.worker`. `Worker` describes them."""

    concurrency: int
    visibility_timeout: float
    group: str | None
    keep_results: bool


class ClaimedJob:
    """A job that a worker has claimed."""

    def __init__(self, db: Any, queue: str, serializer: Serializer, reply: Any) -> None:
        self._db, self._serializer, self.queue = db, serializer, queue
        self.token: int = reply[0]
        """The fencing token of this claim."""
        self.id = text(reply[1])
        self.payload: bytes = reply[2]
        self.attempts: int = reply[3]
        """The number of attempts, including this one."""
        self.due: float = reply[4] / 1000
        self.is_lost = False
        """True once the worker no longer has the claim. The handler should return early."""
        self._transaction: Any = None

    @functools.cached_property
    def data(self) -> Any:
        """The deserialized payload."""
        try:
            return self._serializer.loads(self.payload)
        except Exception as error:
            raise PermanentError(f"the payload cannot be deserialized: {error}") from error

    def _open_transaction(self) -> Any:
        if self._transaction is None:
            self._transaction = self._db.pipeline()
        return self._transaction

    def _progress_line(self, value: Any) -> Line:
        return ["QPROGRESS", self.queue, self.token, self._serializer.dumps(value)]


J = TypeVar("J", bound=ClaimedJob)


class WorkerState(Generic[J]):
    def __init__(self, queue: str, serializer: Serializer, concurrency: int, visibility_timeout: float, group: str | None, keep_results: bool) -> None:
        if concurrency < 1 or not 0 < visibility_timeout <= 86_400:
            raise ValueError("concurrency must be at least 1, and visibility_timeout between 0 and 86400")
        self.queue, self._serializer, self._concurrency, self._group, self._keep_results = queue, serializer, concurrency, group, keep_results
        self._visibility_timeout = visibility_timeout
        # The claimed jobs by token, until their acknowledgement has a reply.
        self._claims: dict[int, J] = {}

    def _room(self) -> int:
        return min(self._concurrency - len(self._claims), _CLAIM_COUNT_MAX)

    def _claim_line(self, db: Any) -> Line:
        return ["QPOP", self.queue, ms(self._visibility_timeout), *options(GROUP=self._group, COUNT=self._room(), BLOCK=block_ms(db))]

    def _queue_renewals(self, pipeline: Any) -> list[J]:
        jobs = [job for job in list(self._claims.values()) if not job.is_lost]
        for job in jobs:
            pipeline.execute_command("EXTEND", self.queue, job.token, ms(self._visibility_timeout))
        return jobs

    def _record_renewals(self, jobs: Sequence[J], replies: Sequence[Any]) -> None:
        for job, reply in zip(jobs, replies):
            if is_stale_token(reply):
                job.is_lost = True
            elif isinstance(reply, Exception):
                log.warning("could not renew job %s of %s: %s", job.id, self.queue, reply)

    def _acknowledgement(self, job: J, result: Any) -> Line:
        if not self._keep_results:
            return ["QACK", self.queue, job.token]
        try:
            return ["QCOMPLETE", self.queue, job.token, self._serializer.dumps(result)]
        except Exception as error:
            raise PermanentError(f"the result cannot be serialized: {error}") from error

    def _drops_result(self, job: J, error: redis.RedisError) -> bool:
        """Whether to acknowledge a job without its result. A queue that has filled the memory could otherwise never shrink."""
        drops = isinstance(error, redis.exceptions.OutOfMemoryError) and job._transaction is None
        if drops:
            log.error("the result of job %s of %s is dropped: %s", job.id, self.queue, error)
        return drops

    def _report_writes(self, job: J, replies: Sequence[Any]) -> None:
        for error in (reply for reply in replies if isinstance(reply, Exception)):
            log.error("job %s of %s has completed, but a command of its transaction has failed: %s", job.id, self.queue, error)

    def _failure(self, job: J, error: BaseException) -> Line:
        """Logs a failed attempt, and returns the command that reports it."""
        if is_stale_token(error):
            log.warning("job %s of %s is no longer claimed by this worker", job.id, self.queue)
        else:
            log.warning("attempt %d of job %s of %s has failed", job.attempts, job.id, self.queue, exc_info=error)
        reason = (str(error) or type(error).__name__)[:1000].encode(errors="replace")
        delay = min(max(ms(error.seconds), 0), _DELAY_MS_MAX) if isinstance(error, RetryAfter) else None
        return ["RELEASE", self.queue, job.token, "FATAL" if isinstance(error, PermanentError) else "FAIL", *options(DELAY=delay, REASON=reason)]

    def _release_failed(self, job: J, error: redis.RedisError) -> None:
        if not is_stale_token(error):
            log.warning("could not release job %s of %s, which waits for its visibility timeout: %s", job.id, self.queue, error)
