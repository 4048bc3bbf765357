"""`redis.asyncio` with idempotent retries. `quorate.retries` lists the commands that are sent without a number."""

import asyncio
from typing import Any

import redis.asyncio

from .._sessions import _CHANGES_CONNECTION, _CHANGES_USER, _AsyncCall, _Batches, _Kind, _kinds_of, _name, _Sessions, _words


class Redis(redis.asyncio.Redis):
    """A `redis.asyncio` client whose retries are idempotent. The tasks of one event loop may share it."""

    def __init__(self, *args: Any, **options: Any) -> None:
        self._sessions = _Sessions()
        self._kinds: dict[str, _Kind] | None = None
        self._asking, self._requesting = asyncio.Lock(), asyncio.Lock()
        super().__init__(*args, **options)

    async def execute_command(self, *args: Any, **options: Any) -> Any:
        name = _name(args)
        if name in _CHANGES_USER:
            try:
                return await super().execute_command(*args, **options)
            finally:
                self._sessions.discard()
        if await self._kind(name) is not _Kind.WRITE:
            return await super().execute_command(*args, **options)
        call = _AsyncCall(self._sessions, self._requesting)
        try:
            return await super().execute_command(*args, once=call, **options)
        finally:
            call.finish()

    def pipeline(self, transaction: bool = True, shard_hint: str | None = None) -> "Pipeline":
        return Pipeline(self, transaction, shard_hint)

    async def _send_command_parse_response(self, conn: Any, command_name: str, *args: Any, **options: Any) -> Any:
        """redis-py calls this for each attempt. A session is opened on the command's connection, so both have the same user."""
        send = super()._send_command_parse_response
        call: _AsyncCall | None = options.pop("once", None)
        if call is None and (name := _name(args)) in ("multi", "exec", "discard", "reset"):
            conn.quorate_in_multi = name == "multi"
        if call is None or getattr(conn, "quorate_in_multi", False):
            return await send(conn, command_name, *args, **options)
        return await call.run_async(lambda: send(conn, "ONCE", "ONCE"), lambda prefix: send(conn, command_name, *prefix, *_words(args), **options))

    async def _kind(self, name: str) -> _Kind:
        # These must work before the client has authenticated, when COMMAND does not.
        if name in _CHANGES_CONNECTION:
            return _Kind.OTHER
        if self._kinds is None:
            async with self._asking:
                self._kinds = self._kinds or _kinds_of(await super().execute_command("COMMAND"))
        return self._kinds.get(name, _Kind.OTHER)


class Pipeline(redis.asyncio.client.Pipeline):
    """A pipeline whose writes are numbered. redis-py calls one of the two `_execute` methods for each attempt."""

    def __init__(self, client: Redis, transaction: bool, shard_hint: str | None) -> None:
        super().__init__(client.connection_pool, client.response_callbacks, transaction, shard_hint)
        self._client = client

    async def execute(self, raise_on_error: bool = True) -> list[Any]:
        client = self._client
        names = [_name(args) for args, _ in self.command_stack]
        is_plain = self.watching or not _CHANGES_CONNECTION.isdisjoint(names)
        self._call = _AsyncCall(client._sessions, client._requesting)
        self._batches = _Batches(names, [] if is_plain else [await client._kind(name) for name in names], self._call)
        try:
            return await super().execute(raise_on_error)
        finally:
            self._call.finish()
            del self._batches
            if not _CHANGES_USER.isdisjoint(names):
                client._sessions.discard()

    async def _begin(self) -> Any:
        return await self._send_command_parse_response(self.connection, "ONCE", "ONCE")

    async def _execute_transaction(self, connection: Any, commands: Any, raise_on_error: bool) -> Any:
        execute: Any = super()._execute_transaction
        if not self._batches.is_numbered:
            return await execute(connection, commands, raise_on_error)
        replies = await self._call.run_async(self._begin, lambda step: execute(connection, [*commands, (step, {})], raise_on_error))
        return replies[:-1]

    async def _execute_pipeline(self, connection: Any, commands: Any, raise_on_error: bool) -> Any:
        batches = self._batches
        if not batches.has_writes:
            return await super()._execute_pipeline(connection, commands, raise_on_error)
        while batches.advance():
            numbers = await self._call.attempt_async(len(batches.writes()), self._begin)
            await connection.send_packed_command(connection.pack_commands(batches.lines(commands, numbers)))
            for at in batches.pending:
                args, options = commands[at]
                try:
                    batches.replies[at] = await self.parse_response(connection, args[0], **options)
                except redis.ResponseError as error:
                    batches.replies[at] = error
            batches.settle()
        if raise_on_error:
            self.raise_first_error(commands, batches.replies)
        return batches.replies
