"""A decorator that caches the results of a function. A cache lease lets one caller compute a missing value while the others wait."""

from __future__ import annotations

import contextlib
import functools
import inspect
import time
from collections.abc import Callable
from typing import Any, Generic, ParamSpec, TypeVar

import redis

from ._protocol import RAW, Deadline, Line, block_ms, log, ms, options, pauses
from .serializers import JSON, Serializer

P = ParamSpec("P")
T = TypeVar("T")


class _Policy:
    """The keys and the commands of one cached function."""

    def __init__(self, key: str | Callable[..., str], ttl: float, lease: float, stale: float, serializer: Serializer) -> None:
        if lease <= 0 or not 0 <= stale < ttl * 0.9:
            raise ValueError("ttl and lease must be positive, and stale must be less than 90 % of ttl")
        self._key, self._ttl, self.lease, self.stale, self.serializer = key, ttl, lease, stale, serializer

    def key(self, signature: inspect.Signature, args: Any, kwargs: Any) -> str:
        if not isinstance(self._key, str):
            return self._key(*args, **kwargs)
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return self._key.format_map(bound.arguments)

    def is_fresh(self, ttl_ms: int) -> bool:
        return ttl_ms == -1 or ttl_ms >= ms(self.stale)

    def lease_line(self, db: Any, key: str) -> Line:
        return ["GETLEASE", key, ms(self.lease), *options(STALE=ms(self.stale) or None, BLOCK=block_ms(db))]

    def fill_line(self, key: str, token: int, data: str | bytes) -> Line:
        return ["SET", key, data, "IFTOKEN", token, "PX", ms(self._ttl), *options(JITTER=ms(self._ttl) // 10 or None)]


class Cached(Generic[P, T]):
    """A cached function."""

    def __init__(self, db: redis.Redis, function: Callable[P, T], policy: _Policy) -> None:
        functools.update_wrapper(self, function)
        self._db, self._function, self._policy, self._signature = db, function, policy, inspect.signature(function)

    def __get__(self, instance: object, owner: type | None = None) -> Cached[..., T]:
        """Binds a cached method to its object."""
        method: Cached[..., T] = self if instance is None else _bound(self, instance)
        return method

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        db, policy = self._db, self._policy
        key = policy.key(self._signature, args, kwargs)
        data = db.execute_command("GET", key, **RAW)
        if data is None or policy.stale and not policy.is_fresh(db.execute_command("PTTL", key)):
            data, token = self._wait(key)
            if data is None or token is not None:
                data = self._fill(key, token, data, lambda: self._function(*args, **kwargs))
        value: T = policy.serializer.loads(data.encode() if isinstance(data, str) else data)
        return value

    def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Deletes the value for these arguments. A computation that has already started does not store its value."""
        self._db.delete(self._policy.key(self._signature, args, kwargs))

    def _wait(self, key: str) -> tuple[bytes | None, int | None]:
        """Waits for a value or for the lease. Returns neither if other callers have held the lease for twice its duration."""
        deadline, waits = Deadline(2 * self._policy.lease), pauses(0.01, 0.5)
        while True:
            data, token, _ = self._db.execute_command(*self._policy.lease_line(self._db, key), **RAW) or (None, None, 0)
            if data is not None or token is not None or not deadline.left():
                return data, token
            time.sleep(next(waits))

    def _fill(self, key: str, token: int | None, stale: bytes | None, compute: Callable[[], T]) -> str | bytes:
        try:
            data = self._policy.serializer.dumps(compute())
        except BaseException as error:
            if token is not None:
                with contextlib.suppress(redis.RedisError):
                    self._db.execute_command("RELEASE", key, token)
            if stale is None or not isinstance(error, Exception):
                raise
            log.exception("could not refresh %s", key)
            return stale
        if token is not None:
            try:
                self._db.execute_command(*self._policy.fill_line(key, token, data))
            except redis.RedisError as error:
                log.warning("could not cache %s: %s", key, error)
        return data


def _bound(unbound: Any, instance: object) -> Any:
    method: Any = functools.partial(unbound, instance)
    method.invalidate = functools.partial(unbound.invalidate, instance)
    return method


def cached(
    db: redis.Redis, key: str | Callable[..., str], *, ttl: float, lease: float = 10, stale: float = 0, serializer: Serializer = JSON
) -> Callable[[Callable[P, T]], Cached[P, T]]:
    """Caches a function for `ttl` seconds, less a random part of up to 10 %.

    `key` is a format string with the names of the function's parameters, or a function of the same arguments. `lease` is the time that one
    caller has to compute a value. In the last `stale` seconds of a value, one caller refreshes it while the others still get it.
    """
    policy = _Policy(key, ttl, lease, stale, serializer)
    return lambda function: Cached(db, function, policy)
