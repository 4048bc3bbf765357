"""A cached function. A cache lease lets one caller compute a missing value while the others wait."""

import contextlib
import dataclasses
import functools
import inspect
from collections.abc import Awaitable, Callable, Hashable
from typing import Any, NamedTuple

import redis

from .._process.fork import PerProcess
from ..serializers import Serializer
from .cancellation import shield
from .client import Client
from .protocol import RAW, Deadline, block_ms, is_backpressure, is_transport_error, log, ms, options, pauses
from .runtime import Runtime
from .turns import Turn

# With `fail_open`, the time that the database has for a reply.
_REPLY_SECONDS = 1.0

# For each client, the end of a request that has exceeded that time. Until then, functions with `fail_open` send no others.
_overdue: PerProcess[dict[Hashable, object]] = PerProcess(dict)


@dataclasses.dataclass(frozen=True)
class Policy:
    """The options of `cached`."""

    key: str | Callable[..., str]
    ttl: float
    lease: float
    stale: float
    serializer: Serializer
    fail_open: bool

    def __post_init__(self) -> None:
        if self.lease <= 0 or not 0 <= self.stale < self.ttl * 0.9:
            raise ValueError("ttl and lease must be positive, and stale must be less than 90 % of ttl")

    def is_fresh(self, ttl_ms: int) -> bool:
        return ttl_ms == -1 or ttl_ms >= ms(self.stale)


class _Entry(NamedTuple):
    data: bytes | None = None
    token: int | None = None


class BaseCached:
    _runtime: Runtime

    def __init__(self, db: Any, function: Callable[..., Any], policy: Policy) -> None:
        self._runtime.check_function(function)
        functools.update_wrapper(self, function)  # type: ignore[arg-type]
        self._client, self._function, self._policy, self._signature = Client(self._runtime, db), function, policy, inspect.signature(function)

    def _bind(self: Any, instance: object) -> Any:
        if instance is None:
            return self
        method: Any = functools.partial(self, instance)
        method.invalidate = functools.partial(self.invalidate, instance)
        return method

    async def _get(self, args: Any, kwargs: Any) -> Any:
        key = await self._key(args, kwargs)
        entry = await self._look_up(key)
        data: str | bytes | None = entry.data
        if data is None or entry.token is not None:
            data = await self._fill(key, entry, lambda: self._function(*args, **kwargs))
        return self._policy.serializer.loads(data.encode() if isinstance(data, str) else data)

    async def _invalidate(self, args: Any, kwargs: Any) -> None:
        await self._client.command("DEL", await self._key(args, kwargs))

    async def _key(self, args: Any, kwargs: Any) -> Any:
        if not isinstance(key := self._policy.key, str):
            return await self._runtime.call(lambda: key(*args, **kwargs))
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return key.format_map(bound.arguments)

    async def _look_up(self, key: str) -> _Entry:
        """Waits for a value or for the lease. Returns neither if other callers have held the lease for twice its duration."""
        policy = self._policy
        if policy.fail_open and self._client.key() in _overdue.get():
            return _Entry()
        turn: Turn[_Entry] = Turn(self._client, Deadline(2 * policy.lease), "cache", key, policy.stale, policy.fail_open)
        return await turn.take(lambda: self._read(key, turn), lambda entry: self._release(key, entry)) or _Entry()

    async def _read(self, key: str, turn: Turn[_Entry]) -> _Entry:
        policy, entry, followers, waits = self._policy, _Entry(), turn.followers(), pauses(0.01, 0.5)
        try:
            entry = _Entry(await self._send("GET", key))
            if entry.data is None or policy.stale and not policy.is_fresh(await self._send("PTTL", key)):
                while (entry := await self._lease(key)) == _Entry() and turn.left():
                    await self._runtime.sleep(next(waits))
                    followers = turn.followers()
        except redis.RedisError as error:
            if not policy.fail_open or not (is_transport_error(error) or is_backpressure(error)):
                raise
            log.warning("could not use the cache for %s: %s", key, error)
            if entry.data is None:
                turn.share(turn.followers(), entry)
        if entry.data is not None:
            turn.share(followers, _Entry(entry.data))
        return entry

    async def _lease(self, key: str) -> _Entry:
        def entry(reply: Any) -> _Entry:
            return _Entry(*reply[:2]) if reply else _Entry()

        block = block_ms(self._client.db)
        line = ["GETLEASE", key, ms(self._policy.lease), *options(STALE=ms(self._policy.stale) or None, BLOCK=block)]
        return entry(await self._send(*line, blocks=block / 1000, undo=lambda reply: self._release(key, entry(reply))))

    async def _fill(self, key: str, entry: _Entry, compute: Callable[[], Any]) -> str | bytes:
        policy = self._policy
        try:
            data = policy.serializer.dumps(await self._runtime.call(compute))
        except BaseException as error:
            await shield(self._runtime, lambda: self._release(key, entry))
            if entry.data is None or not isinstance(error, Exception):
                raise
            log.exception("could not refresh %s", key)
            return entry.data
        if entry.token is not None:
            await shield(self._runtime, lambda: self._store(key, entry, data))
        return data

    async def _store(self, key: str, entry: _Entry, data: str | bytes) -> None:
        ttl = ms(self._policy.ttl)
        try:
            await self._send("SET", key, data, "IFTOKEN", entry.token, "PX", ttl, *options(JITTER=ttl // 10 or None))
        except redis.RedisError as error:
            log.warning("could not cache %s: %s", key, error)
            if not is_transport_error(error):
                await self._release(key, entry)

    async def _release(self, key: str, entry: _Entry) -> None:
        if entry.token is not None:
            with contextlib.suppress(redis.RedisError):
                await self._send("RELEASE", key, entry.token)

    async def _send(self, *line: Any, blocks: float = 0, undo: Callable[[Any], Awaitable[None]] | None = None) -> Any:
        request = functools.partial(self._client.command, *line, **RAW)
        if not self._policy.fail_open:
            return await request()
        ended = self._runtime.event()
        try:
            return await shield(self._runtime, request, undo, timeout=blocks + _REPLY_SECONDS, on_exit=ended.set)
        except TimeoutError as error:
            overdue, key = _overdue.get(), self._client.key()
            if overdue.setdefault(key, ended) is ended:
                self._runtime.spawn("cache", ended.wait(), lambda: overdue.pop(key))
            raise redis.TimeoutError(str(error)) from None
