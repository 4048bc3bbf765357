"""Requests that must be completed although their caller has stopped waiting."""

import contextlib
import math
import threading
from collections.abc import Awaitable, Callable
from typing import TypeVar

import redis

from .runtime import Runtime, Steps

T = TypeVar("T")

# At the end of a program, this is enough for a blocked request and its undoing.
_GRACE_SECONDS = 2


async def shield(
    runtime: Runtime, request: Callable[[], Steps[T]], undo: Callable[[T], Awaitable[object]] | None = None, *,
    timeout: float = math.inf, on_exit: Callable[[], object] = lambda: None,
) -> T:
    """Runs a request to its end. If the caller was cancelled or has got TimeoutError, `undo` gets the result, such as a token to release."""
    if timeout == math.inf and not runtime.can_cancel:
        try:
            return await request()
        finally:
            on_exit()

    results: list[T] = []
    failure: Exception = redis.ConnectionError("the request was cancelled")
    # The request takes this when it has ended, and the caller when it gives up. The second of them undoes the result.
    first, ended = threading.Lock(), runtime.event()

    async def run() -> None:
        nonlocal failure
        try:
            results.append(await request())
        except Exception as error:
            failure = error
        if not first.acquire(blocking=False):
            await discard()

    async def discard() -> None:
        if undo and results:
            with contextlib.suppress(redis.RedisError):
                await undo(results[0])

    def end() -> None:
        on_exit()
        ended.set()

    runtime.spawn("request", run(), end, grace=_GRACE_SECONDS)
    try:
        if not await ended.wait(timeout):
            raise TimeoutError(f"no reply within {timeout:g} s")
    except (GeneratorExit, SystemExit):
        raise
    except BaseException:
        if not first.acquire(blocking=False):
            runtime.spawn("undo", discard(), grace=_GRACE_SECONDS)
        raise
    if not results:
        raise failure
    return results[0]
