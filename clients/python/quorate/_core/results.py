"""Waiting for results. The waiters of one client and queue share a few connections.

A blocked QWAIT cannot be given more IDs, so a new waiter starts another watcher. In each round, a watcher takes over the waiters of the
watchers after it, which then end. The last watcher blocks only briefly, because no other can start for a new waiter.
"""

from __future__ import annotations

import dataclasses
import threading
import weakref
from collections.abc import Hashable
from typing import Any

import redis

from .._process.fork import PerProcess
from ..jobs import JobInfo, is_done
from ..serializers import Serializer
from .cancellation import shield
from .client import Client
from .protocol import BATCH_MAX, Deadline, block_ms, is_unavailable, is_unsupported, pauses
from .runtime import Event

_WATCHERS = 4
_BRIEF_SECONDS = 0.025
# The time beyond its timeout for which a caller waits for the first read of its job.
_READ_SECONDS = 2
# QWAIT may block one in this many connections of the application's pool. Further watchers poll.
_POOL_SHARE = 10

_shared: PerProcess[tuple[threading.RLock, dict[Hashable, _Watchers]]] = PerProcess(lambda: (threading.RLock(), {}))
_permits: PerProcess[weakref.WeakKeyDictionary[object, threading.Semaphore]] = PerProcess(weakref.WeakKeyDictionary)


@dataclasses.dataclass(eq=False)
class _Waiter:
    id: bytes
    serializer: Serializer
    deadline: Deadline
    ended: Event
    watcher: int = _WATCHERS
    needs_read: bool = True
    job: JobInfo | None = None
    error: Exception | None = None

    def is_available_to(self, watcher: int) -> bool:
        """A waiter stays with its watcher while that reads its job."""
        return not self.ended.is_set() and (self.watcher in (watcher, _WATCHERS) or self.watcher > watcher and not self.needs_read)

    def update(self, reply: Any) -> None:
        """Takes a reply to QINFO. A wait that has begun outlasts an outage."""
        if self.ended.is_set() or self.job and is_unavailable(reply):
            return
        try:
            if isinstance(reply, Exception):
                raise reply
            self.job, self.needs_read = reply and JobInfo(reply, self.serializer), False
            if not is_done(self.id.decode(errors="backslashreplace"), self.job):
                return
        except Exception as error:
            self.error = error
        self.ended.set()


async def wait_for_result(client: Client, queue: str, job_id: str, serializer: Serializer, timeout: float | None) -> Any:
    waiter = _Waiter(bytes(client.db.get_encoder().encode(job_id)), serializer, Deadline(timeout), client.runtime.event())
    if waiter.deadline.left():
        lock, shared = _shared.get()
        with lock:
            watchers = shared.get(client.key(queue)) or _Watchers(client, queue)
            watchers.add(waiter)
        try:
            await waiter.ended.wait(waiter.deadline.left())
        finally:
            watchers.remove(waiter)
    # However short the timeout is, a job that has completed returns its result.
    if not waiter.ended.is_set() and waiter.job is None:
        waiter.update(await shield(client.runtime, lambda: client.idempotent("QINFO", queue, "ID", job_id), timeout=_READ_SECONDS))
    if not waiter.ended.is_set():
        raise TimeoutError(f"job {job_id} has not completed")
    if waiter.error:
        raise waiter.error
    return waiter.job and waiter.job.result


class _Watchers:
    def __init__(self, client: Client, queue: str) -> None:
        self._client, self._queue, self._key = client, queue, client.key(queue)
        self._lock, self._shared = _shared.get()
        self._shared[self._key] = self
        self._waiters: dict[_Waiter, None] = {}
        # The identity of each running watcher, by its number.
        self._running: dict[int, object] = {}
        self._can_block = True
        pool = getattr(client.db, "connection_pool", client.db)
        self._permits = _permits.get().setdefault(pool, threading.Semaphore(getattr(pool, "max_connections", 0) // _POOL_SHARE))

    def add(self, waiter: _Waiter) -> None:
        self._waiters[waiter] = None
        if (number := next((number for number in range(_WATCHERS) if number not in self._running), None)) is not None:
            identity = self._running[number] = object()
            self._client.runtime.spawn(f"results-{self._queue}", self._watch(number), lambda: self._on_exit(number, identity))

    def remove(self, waiter: _Waiter) -> None:
        with self._lock:
            del self._waiters[waiter]

    def _retire(self, number: int) -> None:
        del self._running[number]
        if not self._running:
            del self._shared[self._key]

    def _on_exit(self, number: int, identity: object) -> None:
        with self._lock:
            if self._running.get(number) is identity:
                self._retire(number)
                for waiter in self._waiters:
                    waiter.update(redis.RedisError("the wait for the result was interrupted"))

    def _next_round(self, number: int) -> list[_Waiter]:
        with self._lock:
            candidates = [waiter for waiter in self._waiters if waiter.is_available_to(number)]
            # Only the last watcher has more waiters than fit into a command, and serves them in rotation.
            if number < _WATCHERS - 1:
                candidates.sort(key=lambda waiter: (waiter.watcher != number, -waiter.watcher))
            for waiter in candidates[:BATCH_MAX]:
                waiter.watcher = number
                self._waiters[waiter] = self._waiters.pop(waiter)
            if not candidates:
                self._retire(number)
            return candidates[:BATCH_MAX]

    async def _watch(self, number: int) -> None:
        waits = pauses(0.005, 0.5)
        while waiters := self._next_round(number):
            if not (waiters := await self._read(number, waiters)):
                continue
            seconds = _BRIEF_SECONDS if number == _WATCHERS - 1 else max(waiter.deadline.left() for waiter in waiters)
            if await self._block(number, waiters, seconds):
                waits = pauses(0.005, 0.5)
            else:
                await self._client.runtime.sleep(min(next(waits), max(seconds / 2, _BRIEF_SECONDS)))
                for waiter in waiters:
                    waiter.needs_read = True

    async def _block(self, number: int, waiters: list[_Waiter], seconds: float) -> bool:
        """Returns False if QWAIT was of no use, so that the watcher has to poll."""
        if not (self._can_block and self._permits.acquire(blocking=False)):
            return False
        try:
            [reply] = await self._client.batch([["QWAIT", self._queue, block_ms(self._client.db, seconds), *{waiter.id for waiter in waiters}]])
        finally:
            self._permits.release()
        if isinstance(reply, Exception):
            self._can_block = not is_unsupported(reply)
            return False
        ids = set(reply or ())
        with self._lock:
            finished = [waiter for waiter in waiters if waiter.watcher == number and waiter.id in ids]
            for waiter in finished:
                waiter.needs_read = True
        return not finished or len(await self._read(number, finished)) < len(finished)

    async def _read(self, number: int, waiters: list[_Waiter]) -> list[_Waiter]:
        """Reads the jobs that may have finished. Returns the waiters that remain."""
        if ids := list({waiter.id for waiter in waiters if waiter.needs_read and waiter.watcher == number}):
            replies = dict(zip(ids, await self._client.batch(["QINFO", self._queue, "ID", job_id] for job_id in ids)))
            with self._lock:
                for waiter in waiters:
                    if waiter.id in replies and waiter in self._waiters:
                        waiter.update(replies[waiter.id])
        return [waiter for waiter in waiters if not waiter.ended.is_set()]
