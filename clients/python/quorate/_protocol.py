"""Conversions between Python and the server's commands and replies, and the timing of repeated requests."""

import itertools
import logging
import math
import random
import time
from collections.abc import Iterator
from typing import Any

import redis

log = logging.getLogger("quorate")

Line = list[Any]

# The option that makes redis-py return bytes, even with `decode_responses`.
RAW: dict[str, Any] = {"NEVER_DECODE": True}

# The longest BLOCK of one command. A worker or a subscriber notices a request to stop after this time.
_BLOCK_SECONDS = 1.0


def ms(seconds: float) -> int:
    return math.ceil(round(seconds * 1000, 3))


def text(value: bytes | str) -> str:
    return value.decode(errors="backslashreplace") if isinstance(value, bytes) else value


def as_dict(reply: Any) -> dict[str, Any]:
    """A map of RESP3, or a flat array of RESP2."""
    return {text(name): value for name, value in (reply.items() if isinstance(reply, dict) else zip(reply[::2], reply[1::2]))}


def options(**values: Any) -> Line:
    """The name and the value of each option that is not None."""
    return [word for name, value in values.items() if value is not None for word in (name, value)]


def is_stale_token(error: object) -> bool:
    # The last error is that of RELEASE if the queue has been deleted.
    prefixes = ("NOCLAIM", "Transaction discarded because of: NOCLAIM", "only a job is released")
    return isinstance(error, redis.ResponseError) and str(error).startswith(prefixes)


def is_unavailable(error: BaseException) -> bool:
    """Whether the node cannot serve the client now, although another node or a later attempt may."""
    if isinstance(error, redis.AuthenticationError):
        return False
    kinds = (redis.ConnectionError, redis.TimeoutError, redis.exceptions.ClusterDownError)
    return isinstance(error, kinds) or isinstance(error, redis.ResponseError) and str(error).startswith(("UNKNOWN ", "UNBLOCKED force unblock"))


def block_ms(db: Any, seconds: float = math.inf) -> int:
    """The BLOCK time of one command of a wait. It is well below the client's socket timeout, and never 0, which would mean no limit."""
    socket_timeout = db.connection_pool.connection_kwargs.get("socket_timeout") or math.inf
    return max(1, ms(min(seconds, _BLOCK_SECONDS, socket_timeout / 2)))


def pauses(first: float, longest: float) -> Iterator[float]:
    """Exponential backoff with jitter."""
    return (min(first * 2 ** min(n, 30), longest) * random.uniform(0.5, 1) for n in itertools.count())


class Deadline:
    """The end of a timeout. None means no limit."""

    def __init__(self, timeout: float | None) -> None:
        self._end = math.inf if timeout is None else time.monotonic() + timeout

    def left(self) -> float:
        return max(0.0, self._end - time.monotonic())
