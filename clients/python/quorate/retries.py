"""redis-py with idempotent retries.

    import quorate, redis
    from redis.retry import Retry
    from redis.backoff import ExponentialBackoff

    db = quorate.Redis(port=7001, retry=Retry(ExponentialBackoff(), 10))
    db.incr("hits")  # executed once, however often redis-py sends it

Each write and each script gets a number in a ONCE session, and keeps it when redis-py retries. This includes the writes of a
pipeline. A transaction gets one number. Threads may share a client, and a forked child may use the client of its parent.

The following are sent unchanged, so redis-py's own retries may execute them twice:

- MIGRATE, PUBLISH and administrative commands such as ACL, CONFIG and FUNCTION;
- transactions that follow WATCH, or that contain anything but reads, writes, scripts and PUBLISH;
- pipelines that change the state of their connection, for example with SELECT or AUTH.

If the server has forgotten a session, or the session belongs to another user, the client opens a new one and sends the command
again. The caller gets the error in two cases: an earlier attempt may have been executed, or a later write of the same pipeline has
been executed.
"""

import functools
import os
import threading
import weakref
from typing import Any

import redis

from ._sessions import _CHANGES_CONNECTION, _CHANGES_USER, _Batches, _Call, _Command, _Kind, _kinds_of, _name, _one_thread_first, _Sessions, _words

_LOCK_TYPES = {type(make()): make for make in (threading.Lock, threading.RLock)}


class Redis(redis.Redis):
    """A redis-py client whose retries are idempotent. The module docstring lists the exceptions."""

    def __init__(self, *args: Any, **options: Any) -> None:
        self._sessions = _Sessions()
        self._kinds: dict[str, _Kind] | None = None
        super().__init__(*args, **options)
        _CLIENTS.add(self)

    def execute_command(self, *args: Any, **options: Any) -> Any:
        sessions, name = self._own_sessions(), _name(args)
        if name in _CHANGES_USER:
            try:
                return super().execute_command(*args, **options)
            finally:
                sessions.discard()
        if self._kind(name) is not _Kind.WRITE:
            return super().execute_command(*args, **options)
        call = _Call(sessions)
        try:
            return super().execute_command(*args, once=call, **options)
        finally:
            call.finish()

    def pipeline(self, transaction: Any = True, shard_hint: Any = None) -> Any:
        self._own_sessions()
        return _pipeline_class()(self, transaction, shard_hint)

    def _send_command_parse_response(self, conn: Any, command_name: str, *args: Any, **options: Any) -> Any:
        """redis-py calls this for each attempt. A session is opened on the command's connection, so both have the same user."""
        send = super()._send_command_parse_response
        call: _Call | None = options.pop("once", None)
        if call is None and (name := _name(args)) in ("multi", "exec", "discard", "reset"):
            conn.quorate_in_multi = name == "multi"
        if call is None or getattr(conn, "quorate_in_multi", False):
            return send(conn, command_name, *args, **options)
        return call.run(lambda: send(conn, "ONCE", "ONCE"), lambda prefix: send(conn, command_name, *prefix, *_words(args), **options))

    def _kind(self, name: str) -> _Kind:
        # These must work before the client has authenticated, when COMMAND does not.
        if name in _CHANGES_CONNECTION:
            return _Kind.OTHER
        if self._kinds is None:
            with _one_thread_first(self._sessions.requesting):
                self._kinds = self._kinds or _kinds_of(super().execute_command("COMMAND"))
        return self._kinds.get(name, _Kind.OTHER)

    def _own_sessions(self) -> _Sessions:
        # A server that forks in C need not run Python's fork handlers.
        if self._sessions.pid != os.getpid():
            self._after_fork()
        return self._sessions

    def _after_fork(self) -> None:
        """Resets the state that a child must not inherit: sessions, a dedicated connection, and locks held by other threads."""
        pool = getattr(self, "connection_pool", None)
        for owner in (self, pool, getattr(self, "_event_dispatcher", None), getattr(pool, "_event_dispatcher", None)):
            for name, value in list(getattr(owner, "__dict__", {}).items()):
                if make := _LOCK_TYPES.get(type(value)):
                    setattr(owner, name, make())
        # The pool replaces its own connections. In a child, disconnect() closes the descriptor and leaves the parent's socket open.
        if connection := getattr(self, "connection", None):
            connection.disconnect()
        self._sessions = _Sessions()


@functools.cache
def _pipeline_class() -> type:
    """Defined on first use, so that importing this module requires only redis-py's client class."""

    class Pipeline(redis.client.Pipeline):
        """A pipeline whose writes are numbered. redis-py calls one of the two `_execute` methods for each attempt."""

        def __init__(self, client: Redis, transaction: Any, shard_hint: Any) -> None:
            super().__init__(client.connection_pool, client.response_callbacks, transaction, shard_hint)
            self._client = client

        def execute(self, raise_on_error: bool = True) -> list[Any]:
            sessions = self._client._own_sessions()
            names = [_name(args) for args, _ in self.command_stack]
            is_plain = self.watching or not _CHANGES_CONNECTION.isdisjoint(names)
            self._call = _Call(sessions)
            self._batches = _Batches(names, [] if is_plain else [self._client._kind(name) for name in names], self._call)
            try:
                return super().execute(raise_on_error)
            finally:
                self._call.finish()
                del self._batches
                if not _CHANGES_USER.isdisjoint(names):
                    sessions.discard()

        def _begin(self) -> Any:
            return self._send_command_parse_response(self.connection, "ONCE", "ONCE")

        def _execute_transaction(self, connection: Any, commands: list[_Command], raise_on_error: bool) -> list[Any]:
            execute = super()._execute_transaction
            if not self._batches.is_numbered:
                return execute(connection, commands, raise_on_error)
            replies: list[Any] = self._call.run(self._begin, lambda step: execute(connection, [*commands, (step, {})], raise_on_error))
            return replies[:-1]

        def _execute_pipeline(self, connection: Any, commands: list[_Command], raise_on_error: bool) -> Any:
            batches = self._batches
            if not batches.has_writes:
                return super()._execute_pipeline(connection, commands, raise_on_error)
            while batches.advance():
                numbers = self._call.attempt(len(batches.writes()), self._begin)
                connection.send_packed_command(connection.pack_commands(batches.lines(commands, numbers)))
                for at in batches.pending:
                    args, options = commands[at]
                    try:
                        batches.replies[at] = self.parse_response(connection, args[0], **options)
                    except redis.ResponseError as error:
                        batches.replies[at] = error
                batches.settle()
            if raise_on_error:
                self.raise_first_error(commands, batches.replies)
            return batches.replies

    return Pipeline


def _after_fork() -> None:
    for client in list(_CLIENTS):
        client._after_fork()


_CLIENTS: weakref.WeakSet[Redis] = weakref.WeakSet()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
