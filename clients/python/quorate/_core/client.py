"""The application's redis-py client, as the core uses it."""

from __future__ import annotations

import math
import time
from collections.abc import Hashable, Iterable, Sequence
from typing import Any

import redis

from .protocol import RAW, Command, Line, is_unsupported, keep_watch, name_of, text, words
from .runtime import Runtime

# An upgrade or a new permission is noticed after this time.
_FEATURE_SECONDS = 10

# The flags of the commands that the server has described. They are the same on all servers.
_command_flags: dict[str, set[str]] = {}


class Client:
    def __init__(self, runtime: Runtime, db: Any) -> None:
        runtime.check_client(db)
        self.runtime, self.db = runtime, db
        self._features: dict[str, tuple[bool, float]] = {}

    def key(self, *names: Hashable) -> Hashable:
        """Callers with equal keys can share a request."""
        return (self.runtime.scope(), id(getattr(self.db, "connection_pool", self.db)), *names)

    async def command(self, *line: Any, **options: Any) -> Any:
        return await self.runtime.request(self.db.execute_command(*line, **options))

    async def batch(self, lines: Iterable[Line]) -> list[Any]:
        """Sends idempotent commands, without ONCE. Returns an undecoded reply or an exception for each."""
        pipeline, lines = self.db.pipeline(transaction=False), list(lines)
        pipeline.quorate_is_idempotent = True
        try:
            for line in lines:
                pipeline.execute_command(*line, **RAW)
            return list(await self.runtime.request(pipeline.execute(raise_on_error=False)))
        except redis.RedisError as error:
            return [error] * len(lines)
        # redis-py raises these if another thread closes the client.
        except (AttributeError, OSError, ValueError) as error:
            return [redis.ConnectionError(repr(error))] * len(lines)

    async def idempotent(self, *line: Any) -> Any:
        [reply] = await self.batch([list(line)])
        if isinstance(reply, Exception):
            raise reply
        return reply

    async def supports(self, *probe: Any) -> bool:
        """Whether the cluster version and the user's permissions allow a command. The probe must have no effect."""
        is_supported, until = self._features.get(probe[0], (False, -math.inf))
        if time.monotonic() >= until:
            [reply] = await self.batch([list(probe)])
            is_supported = not isinstance(reply, Exception)
            if not is_supported and not is_unsupported(reply):
                raise reply
            self._features[probe[0]] = (is_supported, time.monotonic() + _FEATURE_SECONDS)
        return is_supported

    async def is_write(self, args: Sequence[Any]) -> bool:
        """Whether a command changes data or sends a message."""
        name, line = name_of(args), words(args)
        if name in ("once", "publish", "spublish"):
            return True
        flags = await self._flags(name)
        # A command such as XGROUP has its flags on its subcommands.
        if not flags and len(line) > 1:
            flags = await self._flags(f"{name}|{str(text(line[1])).lower()}")
        return "write" in flags

    async def _flags(self, name: str) -> set[str]:
        if name not in _command_flags:
            [description] = await self.idempotent("COMMAND INFO", name)
            if not description:
                return set()
            _command_flags[name] = {text(flag) for flag in description[2]}
        return _command_flags[name]


class Transaction:
    """The commands that a handler has added to a pipeline. Unlike the pipeline, they can be executed again after an error."""

    def __init__(self, client: Client, pipeline: Any) -> None:
        self._runtime, self.pipeline = client.runtime, pipeline
        self.commands: list[Command] = list(pipeline.command_stack)
        self._scripts = set(pipeline.scripts)
        # WATCH ends with the first execution.
        self.is_repeatable = not pipeline.watching

    async def execute(self, acknowledgement: Line, position: int | None = None, *, is_atomic: bool = False, raise_on_error: bool) -> list[Any]:
        """By default the acknowledgement comes last, because the commands may need the claim."""
        commands = list(self.commands)
        commands.insert(len(commands) if position is None else position, (acknowledgement, {}))
        self.pipeline.command_stack = [(["ATOMIC"], {}), *commands] if is_atomic else commands
        self.pipeline.scripts = set(self._scripts)
        keep_watch(self.pipeline)
        try:
            return list(await self._runtime.request(self.pipeline.execute(raise_on_error=raise_on_error)))
        finally:
            await self._runtime.resolve(self.pipeline.reset())

    def dump(self) -> tuple[list[Line], list[Any]]:
        """The commands and their scripts, for another process."""
        if not self.is_repeatable:
            raise TypeError("the transaction of a job cannot use WATCH in a child process")
        encode = self.pipeline.get_encoder().encode
        lines = [[bytes(encode(word)) for word in args] for args, options in self.commands if redis.client.EMPTY_RESPONSE not in options]
        return lines, [script.script for script in self._scripts]

    @classmethod
    def load(cls, client: Client, dumped: tuple[list[Line], list[Any]]) -> Transaction:
        pipeline, (lines, scripts) = client.db.pipeline(), dumped
        pipeline.command_stack, pipeline.scripts = [(line, {}) for line in lines], set(map(client.db.register_script, scripts))
        return cls(client, pipeline)
