"""The state machine of a worker.

One loop claims jobs, up to `concurrency` slots run them, and the `Reporter` sends their outcomes. A timer loop, which never waits for the
server, schedules renewals and enforces time limits.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import enum
import functools
import math
import os
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, Generic, Self, TypedDict, TypeVar

import redis

from .._process import signals
from .._process.pool import ProcessPool
from ..errors import TimeLimitExceeded
from ..serializers import JSON, Serializer
from .claims import Claimer
from .client import Client
from .commit import commit
from .connection import check_node
from .handlers import RETURNED, BaseJob, Failure, Handler, Handlers, Outcome, Success, check_handler, check_time_limit
from .protocol import BATCH_MAX, START_WITHIN_SECONDS, Deadline, log, pauses
from .reporter import Reporter
from .runtime import Cancel, Event, Runtime

Db = TypeVar("Db")
JobType = TypeVar("JobType", bound=BaseJob)

# While handlers take less than this, the worker claims ahead and does not wait for acknowledgements.
_SHORT_SECONDS = 0.01
_TICK_SECONDS = 0.05
# A longer time between two ticks shows that the worker could not read its replies.
_BLOCKED_SECONDS = 0.15
# A worker that is blocked during each reply starts the job after this many.
_BLOCKED_REPLIES_MAX = 3
# The longest time between renewals, which reveal a cancellation. A prefetched job waits no longer for a slot.
_RENEWAL_SECONDS = 0.9
# The time that the handler of a lost job has to return by itself, before its task is cancelled.
_NOTICE_SECONDS = 0.25
# After the timeout of a stop: the time for cancelled handlers to clean up, and the time for returning their jobs.
_CLEANUP_SECONDS, _RETURN_SECONDS = 5, 2


class WorkerOptions(TypedDict, total=False):
    """The options of `Queue.worker`. `Worker` describes them."""

    concurrency: int
    visibility_timeout: float
    group: str | None
    keep_results: bool
    time_limit: float | None
    prefetch: int | None
    processes: bool


class _State(enum.Enum):
    CLAIMED = enum.auto()
    RUNNING = enum.auto()
    COMMITTING = enum.auto()
    # The outcome is decided, although the handler may still run.
    FINISHED = enum.auto()


@dataclasses.dataclass(eq=False, slots=True)
class _Claim:
    job: BaseJob
    requested_at: float
    received_at: float
    # The time of the last reply that has shown the claim in a queue that is not paused.
    confirmed_at: float
    state: _State = _State.CLAIMED
    started_at: float = math.inf
    renew_at: float = math.inf
    cancel_at: float = math.inf
    cancel: Cancel | None = None

    def is_outdated(self) -> bool:
        return time.monotonic() - self.confirmed_at >= START_WITHIN_SECONDS

    def interrupt(self) -> None:
        self.job.is_lost, self.cancel_at = True, 0
        cancel, self.cancel = self.cancel, None
        if cancel:
            cancel()


class BaseWorker(Generic[Db, JobType]):
    _runtime: Runtime
    _job_class: type[JobType]

    def __init__(
        self, db: Db, queue: str, handler: Callable[[JobType], Any] | None, *,
        concurrency: int = 1, visibility_timeout: float = 30, group: str | None = None, keep_results: bool = True, serializer: Serializer = JSON,
        time_limit: float | None = None, prefetch: int | None = None, processes: bool = False, _tasks: Mapping[str, Handler] | None = None,
    ) -> None:
        if concurrency < 1 or not 0 < visibility_timeout <= 86_400:
            raise ValueError("concurrency must be at least 1, and visibility_timeout between 0 and 86400")
        if prefetch is not None and prefetch < 0:
            raise ValueError("prefetch must not be negative")
        check_time_limit(time_limit)
        if handler is not None:
            check_handler(self._runtime, handler)
        elif not _tasks:
            raise TypeError("a worker needs a handler, or a queue with tasks")
        self.queue, self._concurrency, self._visibility_timeout, self._time_limit = queue, concurrency, visibility_timeout, time_limit
        self._prefetch, self._uses_processes = 3 * concurrency if prefetch is None else prefetch, processes
        self._renewal = min(visibility_timeout / 3, _RENEWAL_SECONDS)

        self._client = client = Client(self._runtime, db)
        self._make_job = functools.partial(self._job_class, db, queue, serializer)
        self._handlers = Handlers(client, {} if _tasks is None else _tasks, handler, keep_results)
        self._claimer, self._reporter = Claimer(client, queue, visibility_timeout, group), Reporter(client, queue, visibility_timeout)
        self._pool: ProcessPool | None = None
        self._loops: list[Cancel] = []
        self._pid: int | None = None

        self._lock = threading.RLock()
        self._ready: collections.deque[_Claim] = collections.deque()
        # The claims that occupy a slot.
        self._active: set[_Claim] = set()
        self._slots = 0
        self._idle_slots: list[Event] = []
        # The number of outcomes that the server has not answered.
        self._unreported = 0
        self._is_claiming = False
        self._last_start = -math.inf
        # When the timer loop has last run, and when it has last found itself late.
        self._ticked_at, self._blocked_at = math.inf, -math.inf
        # A moving average of the handlers' durations.
        self._duration = math.inf
        self._has_room, self._stopping, self._closed = (self._runtime.event() for _ in range(3))

    def start(self) -> Self:
        """Starts the worker in the background. A worker can be started once."""
        if self._loops:
            raise RuntimeError("the worker has already been started")
        if not self._stopping.is_set():
            self._fork()
            spawn, self._is_claiming, self._pid = self._runtime.spawn, True, os.getpid()
            self._loops += [spawn(f"report-{self.queue}", self._reporter.run(), self._close), spawn(f"timer-{self.queue}", self._keep_time(), self._close)]
            self._loops.append(spawn(f"claim-{self.queue}", self._claim(), self._end_claiming))
        return self

    def _fork(self) -> None:
        if self._uses_processes and self._pool is None:
            self._pool = ProcessPool(self._client, self._handlers, self._make_job)

    # Stopping

    async def _run(self, shutdown_timeout: float | None = None) -> None:
        """Runs the worker until `stop` is called or, in the main thread, until SIGTERM or SIGINT. A second signal has its usual effect."""
        async with contextlib.AsyncExitStack() as cleanup:
            with signals.listen() as listener:
                self.start()
                cleanup.push_async_callback(self._stop, shutdown_timeout)
                while not listener.is_signalled and not await self._stopping.wait(signals.POLL_SECONDS):
                    pass

    async def _stop(self, timeout: float | None = None) -> bool:
        """Stops claiming jobs, and waits for the running ones and their acknowledgements. Do not call it from a handler.

        Returns False if some were unfinished after `timeout` seconds. They are marked as lost, their tasks are cancelled or their child
        processes killed, and they return to the queue without using an attempt.
        """
        # In a forked child, the jobs belong to the parent.
        if self._pid not in (None, os.getpid()):
            return True
        self._request_stop()
        await self._until(lambda: not (self._is_claiming or self._active or self._unreported), timeout)
        with self._lock:
            is_idle = not (self._active or self._unreported)
        if not is_idle or self._ready:
            await self._return_unfinished()
        self._close()
        if self._runtime.can_cancel:
            await self._until(lambda: not self._is_claiming and self._slots <= len(self._active), _RETURN_SECONDS)
        return is_idle

    def _request_stop(self) -> None:
        with self._lock:
            self._stopping.set()
            self._has_room.set()
            while self._idle_slots:
                self._idle_slots.pop().set()

    async def _return_unfinished(self) -> None:
        def in_state(*states: _State) -> list[_Claim]:
            return [claim for claim in self._active if claim.state in states]

        with self._lock:
            for claim in in_state(_State.CLAIMED, _State.RUNNING):
                claim.interrupt()
        if self._runtime.can_cancel or self._pool:
            await self._until(lambda: not in_state(_State.RUNNING), _CLEANUP_SECONDS)
        with self._lock:
            for claim in in_state(_State.CLAIMED, _State.RUNNING):
                self._finish(claim, RETURNED)
        await self._until(lambda: not (self._is_claiming or self._unreported or in_state(_State.COMMITTING)), _RETURN_SECONDS)

    async def _until(self, condition: Callable[[], bool], timeout: float | None) -> None:
        deadline = Deadline(timeout)
        for pause in pauses(0.001, _TICK_SECONDS):
            with self._lock:
                if condition() or not deadline.left():
                    return
            await self._runtime.sleep(min(pause, deadline.left()))

    def _close(self) -> None:
        with self._lock:
            if not self._closed.is_set():
                self._closed.set()
                self._request_stop()
                for claim in self._active:
                    claim.interrupt()
                self._reporter.close()
                for cancel in self._loops:
                    cancel()
                if self._pool:
                    self._pool.close()

    # Claims

    def _are_jobs_short(self) -> bool:
        return self._duration < _SHORT_SECONDS

    def _room(self) -> int:
        """The number of jobs to claim now."""
        ahead = self._prefetch if self._are_jobs_short() else 0
        if len(self._ready) > ahead // 2 or self._unreported > 2 * (self._concurrency + ahead):
            return 0
        return max(0, min(self._concurrency + ahead - len(self._active) - len(self._ready), BATCH_MAX))

    async def _claim(self) -> None:
        waits = pauses()
        while True:
            with self._lock:
                if self._stopping.is_set():
                    break
                if not (room := self._room()):
                    self._has_room.clear()
            if not room:
                await self._has_room.wait()
                continue
            try:
                self._accept(*await self._claimer.claim(room, bool(self._handlers.tasks)))
                waits = pauses()
            except redis.RedisError as error:
                log.warning("could not claim jobs of %s: %s", self.queue, error)
                await self._stopping.wait(next(waits))
        with self._lock:
            unstarted, self._ready = self._ready, collections.deque()
        # One try is enough for a claim that expires without using an attempt.
        for claim, reply in zip(unstarted, await self._client.batch(RETURNED.line(claim.job) for claim in unstarted)):
            if isinstance(reply, Exception) and not claim.job._uses_start:
                self._finish(claim, RETURNED)

    def _end_claiming(self) -> None:
        self._is_claiming = False
        self._request_stop()

    def _accept(self, replies: list[Any], requested_at: float) -> None:
        now, arrived_at = time.monotonic(), self._arrival(requested_at)
        claims = [_Claim(self._make_job(reply), requested_at, received_at=now, confirmed_at=arrived_at) for reply in replies]
        with self._lock:
            self._ready += claims
            self._wake_slot()

    def _arrival(self, sent_at: float) -> float:
        """The time at which the current reply has arrived. It may have waited while a handler blocked the event loop or held the GIL."""
        now = time.monotonic()
        return sent_at if self._was_blocked_since(sent_at, now) else now

    def _was_blocked_since(self, since: float, now: float) -> bool:
        return self._blocked_at > since or now - self._ticked_at > _BLOCKED_SECONDS

    # Slots

    def _wake_slot(self) -> None:
        """Each slot that takes a job wakes the next one, so short jobs do not wake more threads than they need."""
        if not self._ready or self._stopping.is_set() or self._slots - len(self._idle_slots) > len(self._active):
            return
        if self._idle_slots:
            self._idle_slots.pop().set()
        elif self._slots < self._concurrency:
            self._runtime.spawn(f"worker-{self.queue}", self._work())
            self._slots += 1

    async def _work(self) -> None:
        woken, has_slot = self._runtime.event(), True
        try:
            while has_slot:
                with self._lock:
                    if self._stopping.is_set():
                        return
                    if claim := self._ready.popleft() if self._ready else None:
                        self._active.add(claim)
                        self._wake_slot()
                    else:
                        woken.clear()
                        self._idle_slots.append(woken)
                    if self._room():
                        self._has_room.set()
                if claim is None:
                    await woken.wait()
                    continue
                try:
                    await self._process(claim)
                finally:
                    with self._lock:
                        # After the time limit, another thread or task has taken over the slot.
                        has_slot = claim in self._active
                        self._active.discard(claim)
        finally:
            with self._lock:
                self._slots -= has_slot

    async def _process(self, claim: _Claim) -> None:
        job = claim.job
        outcome: Outcome | None = await self._execute(claim)
        if self._runtime.is_cancelled():
            # The event loop is ending, and has cancelled the reporter too. The handler may be the cause, so its attempt counts.
            self._request_stop()
            await self._client.batch([(RETURNED if claim.state is _State.CLAIMED else Failure("the event loop of the worker has ended")).line(job)])
            return
        if isinstance(outcome, Success) and outcome.transaction:
            outcome = await commit(self._client, job, outcome.result, outcome.transaction, self._visibility_timeout, self._stopping)
        if outcome is not None:
            reported = None if self._are_jobs_short() else self._runtime.event()
            if self._finish(claim, outcome, reported) and reported:
                await reported.wait()
        if job._recording is not None:
            with contextlib.suppress(redis.RedisError):
                await self._runtime.resolve(job._recording.pipeline.reset())

    async def _confirm(self, claim: _Claim) -> bool:
        """Returns whether the handler may start."""
        job, now = claim.job, time.monotonic()
        is_fresh = now - claim.requested_at < self._visibility_timeout / 3 and not claim.is_outdated()
        if is_fresh and not job._uses_start:
            claim.renew_at = now + self._renewal
        elif is_fresh and not job._must_confirm and self._prefetch and self._are_jobs_short():
            # The acknowledgement counts the attempt, unless the job is still running by then.
            claim.renew_at = now + _SHORT_SECONDS
        else:
            await self._ask_to_start(claim)
        with self._lock:
            if job.is_lost:
                return False
            claim.state = _State.RUNNING
            claim.started_at = self._last_start = time.monotonic()
            return True

    async def _ask_to_start(self, claim: _Claim) -> None:
        """Marks the job as lost if its claim has ended or its queue is paused."""
        # This check comes first, because only a job that has not started keeps its place when it returns to the queue.
        if claim.is_outdated():
            await self._ask(claim, starts=False, checks_pause=True)
        await self._ask(claim, starts=True, checks_pause=False)

        blocked_replies = 0
        while claim.is_outdated() and not claim.job.is_lost:
            sent_at = time.monotonic()
            await self._ask(claim, starts=True, checks_pause=True)
            if self._was_blocked_since(sent_at, time.monotonic()) and blocked_replies < _BLOCKED_REPLIES_MAX:
                blocked_replies += 1
            # Another handler may have blocked the event loop since the reply. If none has started, a new reply would be no more recent.
            elif self._last_start < claim.confirmed_at:
                return

    async def _ask(self, claim: _Claim, *, starts: bool, checks_pause: bool) -> None:
        if not claim.job.is_lost:
            answered = self._runtime.event()
            self._renew(claim, answered, starts=starts, checks_pause=checks_pause)
            await answered.wait()

    async def _confirm_and_run(self, claim: _Claim) -> Outcome:
        """No other task runs between the confirmation and the handler."""
        return await self._handlers.run(claim.job) if await self._confirm(claim) else RETURNED

    async def _execute(self, claim: _Claim) -> Outcome:
        if self._pool is None:
            execution, claim.cancel = self._runtime.isolate(self._confirm_and_run(claim))
        elif await self._confirm(claim):
            execution, claim.cancel = self._pool.start(claim.job)
        else:
            return RETURNED
        try:
            outcome = await execution
        except (Exception, asyncio.CancelledError) as error:
            outcome = Failure.of(error)
        if claim.started_at == math.inf:
            claim.cancel = None
            return RETURNED

        # A handler that blocks the event loop also blocks the timer.
        if not self._pool:
            outcome = self._overrun(claim, time.monotonic()) or outcome
        duration = min(time.monotonic() - claim.started_at, 10 * _SHORT_SECONDS)
        with self._lock:
            claim.cancel = None
            # Without QSTART, a prefetched job would use an attempt if the worker crashed.
            if claim.job._uses_start:
                self._duration = duration if self._duration == math.inf else 0.8 * self._duration + 0.2 * duration
            if claim.state is _State.RUNNING:
                claim.state = _State.COMMITTING
            # The handler of a lost job may have returned early.
            return RETURNED if claim.job.is_lost else outcome

    def _finish(self, claim: _Claim, outcome: Outcome, reported: Event | None = None) -> bool:
        """Reports an outcome. Returns False if the job has one already."""

        def on_reply(_: bool) -> None:
            with self._lock:
                self._unreported -= 1
                if not self._has_room.is_set() and self._room():
                    self._has_room.set()
            if reported:
                reported.set()

        with self._lock:
            if claim.state is _State.FINISHED:
                return False
            claim.state = _State.FINISHED
            self._unreported += 1
        if isinstance(outcome, Failure):
            outcome.log(claim.job)
        self._reporter.finish(claim.job, outcome, on_reply)
        return True

    # Timers

    def _renew(self, claim: _Claim, answered: Event | None = None, *, starts: bool = True, checks_pause: bool = False) -> None:
        def on_reply(is_valid: bool) -> None:
            with self._lock:
                if is_valid and checks_pause and self._reporter.is_paused:
                    claim.job.is_lost = True
                elif is_valid:
                    # A renewal by the timer would start the claim.
                    claim.renew_at = sent + self._renewal if starts else math.inf
                    if checks_pause:
                        claim.confirmed_at = self._arrival(sent)
                # A renewal can cross the acknowledgement.
                elif claim.state in (_State.CLAIMED, _State.RUNNING) and not claim.job.is_lost:
                    log.warning("job %s of %s is no longer claimed by this worker", claim.job.id, self.queue)
                    claim.job.is_lost, claim.cancel_at = True, time.monotonic() + (0 if self._pool else _NOTICE_SECONDS)
            if answered:
                answered.set()

        sent, claim.renew_at = time.monotonic(), math.inf
        self._reporter.confirm(claim.job, on_reply, starts=starts, checks_pause=checks_pause)

    async def _keep_time(self) -> None:
        """It also runs without jobs, because other code can block the worker while it waits for a claim."""
        checked_at, self._ticked_at = -math.inf, time.monotonic()
        while not await self._closed.wait(min(_TICK_SECONDS, self._renewal / 2)):
            now = time.monotonic()
            with self._lock:
                if now - self._ticked_at > _BLOCKED_SECONDS:
                    self._blocked_at = now
                self._ticked_at = now
                for claim in list(self._active):
                    self._tick(claim, now)
                if self._ready and len(self._active) >= self._concurrency and now - self._ready[0].received_at > self._renewal:
                    self._duration = math.inf
                    while self._ready:
                        self._finish(self._ready.popleft(), RETURNED)
            # Claims may expire before the socket timeout reveals a stalled node.
            if now - max(self._reporter.sent_at, checked_at) > _RENEWAL_SECONDS:
                checked_at = now
                self._runtime.spawn(f"probe-{self.queue}", check_node(self._runtime, self._client.db))

    def _overrun(self, claim: _Claim, now: float) -> Failure | None:
        task = self._handlers.tasks.get(claim.job.task)
        limit = (task.time_limit if task else None) or self._time_limit or math.inf
        if claim.state is not _State.RUNNING or now - claim.started_at < limit:
            return None
        return Failure.of(TimeLimitExceeded(f"TimeLimitExceeded: the handler has exceeded its time limit of {limit:g} s"))

    def _tick(self, claim: _Claim, now: float) -> None:
        if failure := self._overrun(claim, now):
            outcome = RETURNED if claim.job.is_lost else failure
            claim.interrupt()
            self._finish(claim, outcome)
            self._active.remove(claim)
            self._slots -= 1
            self._duration = math.inf
            self._wake_slot()
        if now >= claim.cancel_at:
            claim.interrupt()
        if now >= claim.renew_at and claim.state is not _State.FINISHED:
            self._renew(claim)
