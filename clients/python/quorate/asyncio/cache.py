"""A decorator that caches the results of a coroutine function. A cache lease lets one caller compute a missing value while the others wait."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
from collections.abc import Awaitable, Callable
from typing import Generic, ParamSpec, TypeVar

import redis.asyncio

from .._protocol import RAW, Deadline, log, pauses
from ..cache import _bound, _Policy
from ..serializers import JSON, Serializer

P = ParamSpec("P")
T = TypeVar("T")


class Cached(Generic[P, T]):
    """A cached coroutine function."""

    def __init__(self, db: redis.asyncio.Redis, function: Callable[P, Awaitable[T]], policy: _Policy) -> None:
        functools.update_wrapper(self, function)
        self._db, self._function, self._policy, self._signature = db, function, policy, inspect.signature(function)

    def __get__(self, instance: object, owner: type | None = None) -> Cached[..., T]:
        """Binds a cached method to its object."""
        method: Cached[..., T] = self if instance is None else _bound(self, instance)
        return method

    async def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        db, policy = self._db, self._policy
        key = policy.key(self._signature, args, kwargs)
        data = await db.execute_command("GET", key, **RAW)
        if data is None or policy.stale and not policy.is_fresh(await db.execute_command("PTTL", key)):
            data, token = await self._wait(key)
            if data is None or token is not None:
                data = await self._fill(key, token, data, lambda: self._function(*args, **kwargs))
        value: T = policy.serializer.loads(data.encode() if isinstance(data, str) else data)
        return value

    async def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Deletes the value for these arguments. A computation that has already started does not store its value."""
        await self._db.delete(self._policy.key(self._signature, args, kwargs))

    async def _wait(self, key: str) -> tuple[bytes | None, int | None]:
        """Waits for a value or for the lease. Returns neither if other callers have held the lease for twice its duration."""
        deadline, waits = Deadline(2 * self._policy.lease), pauses(0.01, 0.5)
        while True:
            data, token, _ = await self._db.execute_command(*self._policy.lease_line(self._db, key), **RAW) or (None, None, 0)
            if data is not None or token is not None or not deadline.left():
                return data, token
            await asyncio.sleep(next(waits))

    async def _fill(self, key: str, token: int | None, stale: bytes | None, compute: Callable[[], Awaitable[T]]) -> str | bytes:
        try:
            data = self._policy.serializer.dumps(await compute())
        except BaseException as error:
            if token is not None:
                with contextlib.suppress(redis.RedisError):
                    await self._db.execute_command("RELEASE", key, token)
            if stale is None or not isinstance(error, Exception):
                raise
            log.exception("could not refresh %s", key)
            return stale
        if token is not None:
            try:
                await self._db.execute_command(*self._policy.fill_line(key, token, data))
            except redis.RedisError as error:
                log.warning("could not cache %s: %s", key, error)
        return data


def cached(
    db: redis.asyncio.Redis, key: str | Callable[..., str], *, ttl: float, lease: float = 10, stale: float = 0, serializer: Serializer = JSON
) -> Callable[[Callable[P, Awaitable[T]]], Cached[P, T]]:
    """Like `quorate.cached`, for a coroutine function."""
    policy = _Policy(key, ttl, lease, stale, serializer)
    return lambda function: Cached(db, function, policy)
