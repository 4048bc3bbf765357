"""A rate limiter that all processes share. It uses the generic cell rate algorithm of CL.THROTTLE."""

from __future__ import annotations

import dataclasses
import time
from typing import Any

import redis

from ._protocol import Deadline, Line


@dataclasses.dataclass(frozen=True)
class Decision:
    """The answer of a rate limiter. It is true if the request is allowed. The times are whole seconds."""

    allowed: bool
    remaining: int
    retry_after: int
    reset_after: int

    def __bool__(self) -> bool:
        return self.allowed


class _Limit:
    """What the synchronous and the asyncio rate limiter have in common."""

    def __init__(self, name: str, limit: int, period: int, burst: int | None) -> None:
        self.name, self._limit, self._period, self._burst = name, limit, period, limit if burst is None else burst
        if not all(isinstance(number, int) and number > 0 for number in (limit, period, self._burst)):
            raise ValueError("limit, period and burst must be positive integers")

    def _line(self, key: str, cost: int) -> Line:
        if not 0 <= cost <= self._burst:
            raise ValueError(f"the cost must be between 0 and the burst of {self._burst}")
        return ["CL.THROTTLE", f"{self.name}:{key}", self._burst - 1, self._limit, self._period, cost]

    @staticmethod
    def _decision(reply: Any) -> Decision:
        limited, _, remaining, retry_after, reset_after = reply
        return Decision(not limited, remaining, max(retry_after, 0), reset_after)

    def _pause(self, decision: Decision, cost: int, deadline: Deadline) -> float:
        if not deadline.left():
            raise TimeoutError(f"the rate limit {self.name} is exhausted")
        # `retry_after` is too coarse for rates above one per second.
        return min((cost - decision.remaining) * self._period / self._limit, max(decision.retry_after, 1), deadline.left())


class RateLimiter(_Limit):
    """Allows `limit` requests per `period` seconds for each key, and up to `burst` of them at once. `burst` defaults to `limit`."""

    def __init__(self, db: redis.Redis, name: str, *, limit: int, period: int, burst: int | None = None) -> None:
        super().__init__(name, limit, period, burst)
        self._db = db

    def hit(self, key: str = "", cost: int = 1) -> Decision:
        """Counts a request if it is allowed."""
        return self._decision(self._db.execute_command(*self._line(key, cost)))

    def wait(self, key: str = "", cost: int = 1, timeout: float | None = None) -> None:
        """Waits until a request is allowed, and counts it. Raises TimeoutError after `timeout` seconds."""
        deadline = Deadline(timeout)
        while not (decision := self.hit(key, cost)):
            time.sleep(self._pause(decision, cost, deadline))
