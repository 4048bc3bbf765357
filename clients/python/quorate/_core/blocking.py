"""Blocking commands that wait for longer than the socket timeout."""

import math
from collections.abc import Iterable, Sequence
from typing import Any

import redis

from .connection import is_responsive
from .protocol import Deadline, name_of, text, words
from .runtime import Runtime

# The position of a command's timeout, and its unit in seconds.
_TIMEOUT_AT = {
    **dict.fromkeys(("blpop", "brpop", "brpoplpush", "blmove", "bzpopmin", "bzpopmax", "bzmove"), (-1, 1.0)),
    **dict.fromkeys(("blmpop", "bzmpop"), (1, 1.0)),
    **dict.fromkeys(("wait", "waitaof"), (-1, 0.001)),
    "qwait": (2, 0.001),
}
# The position of the first option of the commands that have BLOCK.
_OPTIONS_AT = {"xread": 1, "xreadgroup": 4, "xsub": 3, "lock": 3, "qpop": 3, "getlease": 3}
# The options that do not have exactly one value.
_OPTION_VALUES = {"NOACK": 0, "MATCH": 2}


def block_seconds(name: str, args: Sequence[Any]) -> float:
    """The time for which the server may block a command."""
    try:
        if name in _TIMEOUT_AT:
            at, unit = _TIMEOUT_AT[name]
            return float(words(args)[at]) * unit or math.inf
        if name in _OPTIONS_AT:
            line, at = words(args), _OPTIONS_AT[name]
            while at < len(line) and (option := str(text(line[at])).upper()) != "STREAMS":
                if option == "BLOCK":
                    return float(line[at + 1]) / 1000 or math.inf
                at += 1 + _OPTION_VALUES.get(option, 1)
        if name == "once" and (inner := words(args)[3:]):
            return block_seconds(name_of(inner), inner)
        if name == "quorate" and [str(text(word)).upper() for word in words(args)[1:3]] == ["REGION", "WAIT"]:
            return math.inf
    # The server reports a malformed command.
    except (IndexError, TypeError, ValueError):
        pass
    return 0


def allow_blocking(runtime: Runtime, db: Any, connection: Any, commands: Iterable[tuple[str, Sequence[Any]]]) -> Any:
    """The connection on which to send these commands, given by name and arguments."""
    seconds = sum(block_seconds(name, args) for name, args in commands)
    if not seconds or seconds <= (margin := (connection.socket_timeout or math.inf) / 2):
        return connection
    return _BlockedConnection(runtime, db.connection_pool, connection, seconds + margin)


class _BlockedConnection:
    """A connection that continues to read after a timeout, for up to `seconds`, while its node is responsive."""

    def __init__(self, runtime: Runtime, pool: Any, connection: Any, seconds: float) -> None:
        self._runtime, self._pool, self._connection, self._seconds = runtime, pool, connection, seconds

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    def read_response(self, **options: Any) -> Any:
        return self._runtime.drive(self._read(options))

    async def _read(self, options: dict[str, Any]) -> Any:
        runtime, connection, deadline = self._runtime, self._connection, Deadline(self._seconds)
        try:
            while True:
                try:
                    return await runtime.resolve(connection.read_response(**options, disconnect_on_error=False))
                except redis.TimeoutError:
                    is_overdue = not deadline.left()
                    if not await is_responsive(runtime, self._pool, getattr(connection, "node", None)) or is_overdue:
                        raise
        except redis.ResponseError:
            raise
        except BaseException:
            await runtime.resolve(connection.disconnect(nowait=True))
            raise
