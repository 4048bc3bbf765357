"""A rate limiter that all processes share. It uses the generic cell rate algorithm of CL.THROTTLE."""

import redis

from ._core.rate_limiter import BaseRateLimiter
from ._core.rate_limiter import Decision as Decision
from ._runtime import THREADS, blocking


class RateLimiter(BaseRateLimiter[redis.Redis]):
    """Allows `limit` requests per `period` seconds for each key, and up to `burst` of them at once. `burst` defaults to `limit`."""

    _runtime = THREADS

    hit = blocking(BaseRateLimiter._hit)
    wait = blocking(BaseRateLimiter._wait)
