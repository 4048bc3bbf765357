"""Conversions between Python and the server's commands and replies, and the timing of repeated requests."""

import functools
import itertools
import logging
import math
import random
import time
from collections.abc import Iterator, Sequence
from typing import Any

import redis

log = logging.getLogger("quorate")

Line = list[Any]
# A command in a pipeline of redis-py: its arguments, and the options for parsing its reply.
Command = tuple[Sequence[Any], dict[str, Any]]

# The most jobs that one command can name.
BATCH_MAX = 1000

# A worker starts a job only within this time after a reply has shown that its queue is not paused.
START_WITHIN_SECONDS = 0.1
# `pause` waits this long, so that those starts have happened when it returns. The difference allows for the delay of the reply.
PAUSE_SECONDS = 0.25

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


def words(args: Sequence[Any]) -> Line:
    """Splits the first argument, as redis-py does for names such as "XGROUP CREATE"."""
    first = args[0].encode() if isinstance(args[0], str) else bytes(args[0])
    return [*first.split(), *args[1:]]


def name_of(args: Sequence[Any]) -> str:
    """The name of a command, in lower case."""
    return _first_word(args[0] if isinstance(args[0], str) else bytes(args[0]))


@functools.lru_cache(maxsize=512)
def _first_word(argument: str | bytes) -> str:
    return b"".join(words([argument])[:1]).decode("latin-1").lower()


def error_code(error: object) -> str:
    """The first word of an error reply or, for a discarded transaction, of its cause. It is empty for anything else."""
    if not isinstance(error, redis.ResponseError):
        return ""
    # redis-py moves the codes that it knows out of the message.
    if error.status_code not in (None, "EXECABORT"):
        return str(error.status_code)
    message = str(error).rpartition("of pipeline caused error: ")[2]
    code = message.removeprefix("Transaction discarded because of: ").partition(" ")[0]
    # Only a script gives this cause.
    return "EXECABORT" if code == "UNKNOWN" and isinstance(error, redis.exceptions.ExecAbortError) else code


def is_stale_token(error: object) -> bool:
    # The second error is that of RELEASE if the queue has been deleted.
    return (code := error_code(error)) == "NOCLAIM" or code == "ERR" and str(error).startswith("only a job is released")


def is_unavailable(error: object) -> bool:
    """Whether the node cannot serve the client now, although another node or a later attempt may."""
    if isinstance(error, redis.ConnectionError | redis.TimeoutError):
        return not isinstance(error, redis.AuthenticationError)
    code = error_code(error)
    return code in ("CLUSTERDOWN", "UNKNOWN", "LOADING") or code == "UNBLOCKED" and "force unblock" in str(error)


def is_transport_error(error: object) -> bool:
    """Whether the error says nothing about the request, which may or may not have been executed."""
    return is_unavailable(error) or isinstance(error, redis.ConnectionError) or error_code(error) == "FORGOTTEN"


def is_backpressure(error: object) -> bool:
    """Whether the server has refused a request that it may accept later."""
    return error_code(error) in ("OVERLOADED", "OOM", "NOREPLICAS", "MISCONF", "TRYAGAIN")


def is_unsupported(error: object) -> bool:
    """Whether a well-formed command was refused because of the cluster version or the user's permissions."""
    return error_code(error) in ("ERR", "NOPERM")


def keep_watch(pipeline: Any) -> None:
    """Skips the health check before the next request after WATCH. It would replace a broken connection, and lose the WATCH silently."""
    if pipeline.watching and pipeline.connection:
        pipeline.connection.next_health_check = math.inf


def block_ms(db: Any, seconds: float = math.inf) -> int:
    """The BLOCK time of one command of a wait. It is well below the client's socket timeout, and never 0, which would mean no limit."""
    socket_timeout = db.get_connection_kwargs().get("socket_timeout") or math.inf
    return max(1, ms(min(seconds, _BLOCK_SECONDS, socket_timeout / 2)))


def pauses(first: float = 0.05, longest: float = 1) -> Iterator[float]:
    """Exponential backoff with jitter."""
    return (min(first * 2 ** min(n, 30), longest) * random.uniform(0.5, 1) for n in itertools.count())


class Deadline:
    """The end of a timeout. None means no limit."""

    def __init__(self, timeout: float | None) -> None:
        self._end = math.inf if timeout is None else time.monotonic() + timeout

    def left(self) -> float:
        return max(0.0, self._end - time.monotonic())
