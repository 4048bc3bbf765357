"""A rate limiter on top of CL.THROTTLE."""

import dataclasses
from typing import Generic, TypeVar

from .client import Client
from .protocol import Deadline
from .runtime import Runtime

Db = TypeVar("Db")


@dataclasses.dataclass(frozen=True)
class Decision:
    """The answer of a rate limiter. It is true if the request is allowed. The times are whole seconds."""

    allowed: bool
    remaining: int
    retry_after: int
    reset_after: int

    def __bool__(self) -> bool:
        return self.allowed


class BaseRateLimiter(Generic[Db]):
    _runtime: Runtime

    def __init__(self, db: Db, name: str, *, limit: int, period: int, burst: int | None = None) -> None:
        self._client = Client(self._runtime, db)
        self.name, self._limit, self._period, self._burst = name, limit, period, limit if burst is None else burst
        if not all(isinstance(number, int) and number > 0 for number in (limit, period, self._burst)):
            raise ValueError("limit, period and burst must be positive integers")

    async def _hit(self, key: str = "", cost: int = 1) -> Decision:
        """Counts a request if it is allowed."""
        if not 0 <= cost <= self._burst:
            raise ValueError(f"the cost must be between 0 and the burst of {self._burst}")
        reply = await self._client.command("CL.THROTTLE", f"{self.name}:{key}", self._burst - 1, self._limit, self._period, cost)
        limited, _, remaining, retry_after, reset_after = reply
        return Decision(not limited, remaining, max(retry_after, 0), reset_after)

    async def _wait(self, key: str = "", cost: int = 1, timeout: float | None = None) -> None:
        """Waits until a request is allowed, and counts it. Raises TimeoutError after `timeout` seconds."""
        deadline = Deadline(timeout)
        while not (decision := await self._hit(key, cost)):
            if not deadline.left():
                raise TimeoutError(f"the rate limit {self.name} is exhausted")
            # `retry_after` is too coarse for rates above one per second.
            await self._runtime.sleep(min((cost - decision.remaining) * self._period / self._limit, max(decision.retry_after, 1), deadline.left()))
