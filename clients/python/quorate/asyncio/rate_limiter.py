"""A rate limiter for asyncio that all processes share."""

import redis.asyncio

from .._core.rate_limiter import BaseRateLimiter
from .._core.rate_limiter import Decision as Decision
from ._runtime import ASYNCIO


class RateLimiter(BaseRateLimiter[redis.asyncio.Redis]):
    """Like `quorate.RateLimiter`."""

    _runtime = ASYNCIO

    hit = BaseRateLimiter._hit
    wait = BaseRateLimiter._wait
