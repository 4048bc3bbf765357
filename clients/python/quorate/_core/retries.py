"""The methods of redis-py's client and pipeline that give each write a number in a ONCE session."""

import copy
import functools
import inspect
import os
import weakref
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any

import redis

from .._process.fork import on_fork
from .blocking import allow_blocking
from .protocol import Command, keep_watch, name_of, words
from .runtime import Runtime
from .sessions import CHANGES_CONNECTION, CHANGES_USER, Batches, Call, Kind, Sessions, kinds_of, one_caller_first, retire, unknown_outcome


class NumberedClient:
    """A mixin for a client class."""

    _runtime: Runtime

    def __init__(self, *args: Any, **options: Any) -> None:
        self._sessions = Sessions(self._runtime)
        self._kinds: dict[str, Kind] | None = None
        super().__init__(*args, **options)
        _clients.add(self)

    @property
    def _base(self) -> Any:
        return super()

    if not TYPE_CHECKING:  # The signatures are those of redis-py.

        def json(self, *args: Any, **options: Any) -> Any:
            return self._number_pipelines(self._base.json(*args, **options))

        def ft(self, *args: Any, **options: Any) -> Any:
            return self._number_pipelines(self._base.ft(*args, **options))

    def _number_pipelines(self: Any, module: Any) -> Any:
        """The command groups of redis-py create pipelines of their own classes, without a call to the client's `pipeline`."""
        create = type(module).pipeline
        # A reference from the group to itself would keep the client, and so its connections, until the next garbage collection.
        original = copy.copy(module)

        def pipeline(*args: Any, **options: Any) -> Any:
            plain, numbered = create(original, *args, **options), self.pipeline()
            # redis-py returns a synchronous JSON pipeline for an asynchronous client, which cannot be executed.
            if inspect.iscoroutinefunction(plain.execute) == inspect.iscoroutinefunction(numbered.execute):
                plain.__class__ = _combined_class(numbered.__class__, plain.__class__)
                plain._client, plain._runtime = self, self._runtime
            return plain

        module.pipeline = pipeline
        return module

    async def _number_command(self, execute: Callable[..., Any], args: Sequence[Any], options: dict[str, Any]) -> Any:
        sessions, name = self._own_sessions(), name_of(args)
        call = Call(sessions) if await self._kind(name) is Kind.WRITE else None

        def attempts() -> Awaitable[Any]:
            return self._runtime.resolve(execute(*args, once=call, **options))

        try:
            return await (call.after_retries(attempts) if call else attempts())
        finally:
            if call:
                call.finish()
            if name in CHANGES_USER:
                sessions.discard()

    def _send_command_parse_response(self, conn: Any, command_name: Any, *args: Any, **options: Any) -> Any:
        """redis-py calls this for each attempt. A session is opened on the command's connection, so both have the same user."""
        send, runtime, command = self._base._send_command_parse_response, self._runtime, name_of(args)
        call: Call | None = options.pop("once", None)
        if command in ("multi", "exec", "discard", "reset"):
            conn.quorate_in_multi = command == "multi"
        waiting = allow_blocking(runtime, self, conn, [(command, args)])
        if call is None or getattr(conn, "quorate_in_multi", False):
            return send(waiting, command_name, *args, **options)
        return runtime.drive(call.run(
            lambda *line, **flags: runtime.resolve(send(conn, "ONCE", *line, **flags)),
            lambda prefix: runtime.resolve(send(waiting, command_name, *prefix, *words(args), **options)),
            [args],
        ))

    async def _kind(self, name: str) -> Kind:
        # These must work before the client has authenticated, when COMMAND does not.
        if name in CHANGES_CONNECTION:
            return Kind.OTHER
        if self._kinds is None:
            async with one_caller_first(self._runtime, self._sessions.classifying):
                self._kinds = self._kinds or kinds_of(await self._runtime.resolve(self._base.execute_command("COMMAND")))
        return self._kinds.get(name, Kind.OTHER)

    def _own_sessions(self) -> Sessions:
        # A server that forks in C need not run Python's fork handlers.
        if self._sessions.pid != os.getpid():
            self._runtime.forget_connections(self)
            self._sessions = Sessions(self._runtime)
        return self._sessions


class NumberedPipeline:
    """A mixin for a pipeline class. redis-py calls one of the two `_execute` methods for each attempt."""

    quorate_is_idempotent = False
    """Set on a pipeline that needs no numbers."""

    if TYPE_CHECKING:
        command_stack: Any
        watching: bool

    def __init__(self, client: Any, transaction: Any, shard_hint: Any) -> None:
        client._own_sessions()
        self._base.__init__(client.connection_pool, client.response_callbacks, transaction, shard_hint)
        self._client: NumberedClient = client
        self._runtime: Runtime = client._runtime

    @property
    def _base(self) -> Any:
        return super()

    async def _number_commands(self, execute: Callable[[bool], Any], raise_on_error: bool) -> list[Any]:
        sessions = self._client._own_sessions()
        self._names = names = [name_of(args) for args, _ in self.command_stack]
        is_plain = self.quorate_is_idempotent or self.watching or not CHANGES_CONNECTION.isdisjoint(names)
        self._call = Call(sessions)
        self._batches = Batches(names, [] if is_plain else [await self._client._kind(name) for name in names], self._call)
        try:
            replies: list[Any] = await self._call.after_retries(lambda: self._runtime.resolve(execute(raise_on_error)))
            return replies
        finally:
            self._call.finish()
            del self._batches
            if not CHANGES_USER.isdisjoint(names):
                sessions.discard()

    def _send_command_parse_response(self, conn: Any, command_name: Any, *args: Any, **options: Any) -> Any:
        """Sends a command between WATCH and MULTI."""
        keep_watch(self)
        waiting = allow_blocking(self._runtime, self, conn, [(name_of(args), args)])
        return self._base._send_command_parse_response(waiting, command_name, *args, **options)

    def _execute_transaction(self, connection: Any, commands: Any, raise_on_error: bool) -> Any:
        keep_watch(self)
        if not self._batches.is_numbered:
            return self._base._execute_transaction(connection, commands, raise_on_error)

        async def send(number: Sequence[Any]) -> Any:
            return (await self._runtime.resolve(self._base._execute_transaction(connection, [*commands, (number, {})], raise_on_error)))[:-1]

        return self._runtime.drive(self._call.run(functools.partial(self._ask, connection), send, [args for args, _ in commands]))

    def _execute_pipeline(self, connection: Any, commands: Any, raise_on_error: bool) -> Any:
        waiting = allow_blocking(self._runtime, self, connection, zip(self._names, (args for args, _ in commands)))
        if not self._batches.has_writes:
            return self._base._execute_pipeline(waiting, commands, raise_on_error)
        return self._runtime.drive(self._send_batches(waiting, commands, raise_on_error))

    async def _ask(self, connection: Any, *line: Any, **options: Any) -> Any:
        """Returns the unparsed reply, because redis-py has no callback for ONCE."""
        return await self._runtime.resolve(self._base._send_command_parse_response(connection, "ONCE", *line, **options))

    async def _final_reply(self, connection: Any, prefix: Sequence[Any], command: Command, reply: Any) -> Any:
        """Makes sure that no earlier attempt contradicts the reply. No error is raised, because the batch cannot be sent again."""
        args, options = command
        try:
            if await retire(functools.partial(self._ask, connection), prefix, [args]):
                return reply
            return await self._runtime.resolve(self._base._send_command_parse_response(connection, args[0], *prefix, *words(args), **options))
        except redis.RedisError as error:
            return error if isinstance(error, redis.ResponseError) else unknown_outcome(error)

    async def _send_batches(self, connection: Any, commands: list[Command], raise_on_error: bool) -> list[Any]:
        batches, resolve, parse = self._batches, self._runtime.resolve, self._base.parse_response
        while batches.advance():
            numbers = await self._call.attempt(len(batches.writes()), functools.partial(self._ask, connection, "ONCE"))
            await resolve(connection.send_packed_command(connection.pack_commands(batches.lines(commands, numbers))))
            for at in batches.pending:
                args, options = commands[at]
                try:
                    batches.replies[at] = await resolve(parse(connection, args[0], **options))
                except redis.ResponseError as error:
                    batches.replies[at] = error
            for offset, at in enumerate(batches.writes()):
                if self._call.may_run_later(batches.replies[at], commands[at][0]):
                    batches.replies[at] = await self._final_reply(connection, numbers.prefix(offset), commands[at], batches.replies[at])
            batches.settle()
        if raise_on_error:
            self._base.raise_first_error(commands, batches.replies)
        return batches.replies


@functools.cache
def _combined_class(numbered: type, plain: type) -> type:
    return type(plain.__name__, (numbered, plain), {})


_clients: weakref.WeakSet[NumberedClient] = weakref.WeakSet()
on_fork(after_in_child=lambda: [client._own_sessions() for client in list(_clients)])
