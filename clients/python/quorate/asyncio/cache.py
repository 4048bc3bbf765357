"""A decorator that caches the results of a coroutine function. A cache lease lets one caller compute a missing value while the others wait."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Generic, ParamSpec, TypeVar

import redis.asyncio

from .._core.cache import BaseCached, Policy
from ..serializers import JSON, Serializer
from ._runtime import ASYNCIO

P = ParamSpec("P")
T = TypeVar("T")


class Cached(BaseCached, Generic[P, T]):
    """A cached function."""

    _runtime = ASYNCIO

    def __get__(self, instance: object, owner: type | None = None) -> Cached[..., T]:
        """Binds a cached method to its object."""
        method: Cached[..., T] = self._bind(instance)
        return method

    async def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        value: T = await self._get(args, kwargs)
        return value

    async def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Deletes the value for these arguments. A computation that has already started does not store its value."""
        await self._invalidate(args, kwargs)


def cached(
    db: redis.asyncio.Redis, key: str | Callable[..., str], *,
    ttl: float, lease: float = 10, stale: float = 0, serializer: Serializer = JSON, fail_open: bool = False,
) -> Callable[[Callable[P, Awaitable[T]]], Cached[P, T]]:
    """Like `quorate.cached`, for a coroutine function."""
    policy = Policy(key, ttl, lease, stale, serializer, fail_open)
    return lambda function: Cached(db, function, policy)
