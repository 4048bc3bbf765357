"""A rate limiter for asyncio that all processes share."""

import asyncio

import redis.asyncio

from .._protocol import Deadline
from ..rate_limiter import Decision, _Limit


class RateLimiter(_Limit):
    """Like `quorate.RateLimiter`."""

    def __init__(self, db: redis.asyncio.Redis, name: str, *, limit: int, period: int, burst: int | None = None) -> None:
        super().__init__(name, limit, period, burst)
        self._db = db

    async def hit(self, key: str = "", cost: int = 1) -> Decision:
        """Counts a request if it is allowed."""
        return self._decision(await self._db.execute_command(*self._line(key, cost)))

    async def wait(self, key: str = "", cost: int = 1, timeout: float | None = None) -> None:
        """Waits until a request is allowed, and counts it. Raises TimeoutError after `timeout` seconds."""
        deadline = Deadline(timeout)
        while not (decision := await self.hit(key, cost)):
            await asyncio.sleep(self._pause(decision, cost, deadline))
