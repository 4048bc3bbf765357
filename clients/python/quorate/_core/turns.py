"""The callers that wait for one key take turns, in order of arrival, so that they need only one connection."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable, Hashable
from typing import Any, Generic, TypeVar

import redis

from .._process.fork import PerProcess
from .cancellation import shield
from .client import Client
from .protocol import Deadline, is_unavailable
from .runtime import Event, Steps

T = TypeVar("T")

# The callers by key. The first one has the turn.
_waiting: PerProcess[tuple[threading.RLock, dict[Hashable, dict[Turn[Any], None]]]] = PerProcess(lambda: (threading.RLock(), {}))


class Turn(Generic[T]):
    """One caller's place among the callers with the same client and `names`."""

    def __init__(self, client: Client, deadline: Deadline, *names: Hashable) -> None:
        self._runtime, self._key, self._deadline = client.runtime, client.key(*names), deadline
        self._lock, self._waiting = _waiting.get()
        # Only a caller that has to wait needs an event.
        self._woken: Event | None = None
        self._shared: T | Exception | None = None

    def left(self) -> float:
        """The time for which the caller still waits."""
        return self._deadline.left()

    async def take(self, request: Callable[[], Steps[T]], undo: Callable[[T], Awaitable[object]]) -> T | None:
        """Returns the result of `request`, or one that another caller has shared, or None if the deadline passes before the turn comes."""
        has_turn = False
        try:
            with self._lock:
                callers = self._waiting.setdefault(self._key, {})
                callers[self] = None
                self._woken = self._runtime.event() if len(callers) > 1 else None
            has_turn = self._woken is None or await self._woken.wait(self.left()) and self._shared is None
            if has_turn:
                return await shield(self._runtime, lambda: self._run(request), undo, on_exit=self._leave)
            if isinstance(self._shared, Exception):
                raise self._shared.with_traceback(None)
            return self._shared
        finally:
            self._deadline = Deadline(0)
            if not has_turn:
                self._leave()

    def followers(self) -> list[Turn[T]]:
        """The callers that wait now. A reply to a request that is sent after this call is recent enough for them."""
        with self._lock:
            return list(self._waiting[self._key])[1:]

    def share(self, followers: list[Turn[T]], result: T | Exception) -> None:
        for follower in followers:
            follower._shared = result
            follower._leave()
            follower._wake()

    async def _run(self, request: Callable[[], Steps[T]]) -> T:
        try:
            return await request()
        except redis.RedisError as error:
            # The followers would otherwise run into the same timeouts, one after the other.
            if is_unavailable(error):
                self.share(self.followers(), error)
            raise

    def _wake(self) -> None:
        if self._woken:
            self._woken.set()

    def _leave(self) -> None:
        with self._lock:
            callers = self._waiting.get(self._key, {})
            callers.pop(self, None)
            if callers:
                next(iter(callers))._wake()
            else:
                self._waiting.pop(self._key, None)
