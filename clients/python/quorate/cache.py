"""A decorator that caches the results of a function. A cache lease lets one caller compute a missing value while the others wait."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, ParamSpec, TypeVar

import redis

from ._core.cache import BaseCached, Policy
from ._runtime import THREADS, run
from .serializers import JSON, Serializer

P = ParamSpec("P")
T = TypeVar("T")


class Cached(BaseCached, Generic[P, T]):
    """A cached function."""

    _runtime = THREADS

    def __get__(self, instance: object, owner: type | None = None) -> Cached[..., T]:
        """Binds a cached method to its object."""
        method: Cached[..., T] = self._bind(instance)
        return method

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        value: T = run(self._get(args, kwargs))
        return value

    def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Deletes the value for these arguments. A computation that has already started does not store its value."""
        run(self._invalidate(args, kwargs))


def cached(
    db: redis.Redis, key: str | Callable[..., str], *,
    ttl: float, lease: float = 10, stale: float = 0, serializer: Serializer = JSON, fail_open: bool = False,
) -> Callable[[Callable[P, T]], Cached[P, T]]:
    """Caches a function for `ttl` seconds, less a random part of up to 10 %.

    `key` is a format string with the names of the function's parameters, or a function of the same arguments. `lease` is the time that one
    caller has to compute a value. In the last `stale` seconds of a value, one caller refreshes it while the others still get it.
    With `fail_open`, a call runs the function if the database is out of memory, is unavailable, or does not reply within a second.
    """
    policy = Policy(key, ttl, lease, stale, serializer, fail_open)
    return lambda function: Cached(db, function, policy)
