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

import contextlib
import dataclasses
import enum
import functools
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import redis

# The server remembers this many numbers of a session, counted back from the highest one.
_WINDOW = 256
# A shard forgets a session that has not used it for an hour. The client replaces its sessions well before that.
_SESSION_SECONDS = 1800
# How long a thread waits for another thread's shared request (ONCE or COMMAND) before it sends the request itself.
_SHARED_REQUEST_SECONDS = 5

_CHANGES_USER = {"auth", "hello", "reset"}
_CHANGES_CONNECTION = _CHANGES_USER | {"select", "multi", "exec", "discard", "watch", "unwatch", "client", "readonly", "readwrite", "quit"}
_PUBLISHES = {"publish", "spublish"}
# The code alone would also match the errors of scripts and of ACL rules. redis-py removes the word NOPERM from a message.
_REFUSALS = ("FORGOTTEN this session", "this ONCE session belongs to another user")
_LOCK_TYPES = {type(make()): make for make in (threading.Lock, threading.RLock)}

_Command = tuple[Sequence[Any], dict[str, Any]]


class _Kind(enum.Enum):
    READ = enum.auto()
    WRITE = enum.auto()
    OTHER = enum.auto()


def _words(args: Sequence[Any]) -> list[Any]:
    """Splits the first argument, as redis-py does for names such as "XGROUP CREATE"."""
    first = args[0].encode() if isinstance(args[0], str) else bytes(args[0])
    return [*first.split(), *args[1:]]


def _name(args: Sequence[Any]) -> str:
    return b"".join(_words(args[:1])[:1]).decode("latin-1").lower()


def _is_refusal(reply: object) -> bool:
    """Whether the server has rejected the session. It has not executed this attempt."""
    return isinstance(reply, redis.ResponseError) and str(reply).startswith(_REFUSALS)


@contextlib.contextmanager
def _one_thread_first(lock: "threading.RLock") -> Iterator[None]:
    """Lets one thread make a request while the others wait. A connection that hangs delays them only for a bounded time."""
    is_held = lock.acquire(timeout=_SHARED_REQUEST_SECONDS)
    try:
        yield
    finally:
        if is_held:
            lock.release()


@dataclasses.dataclass(eq=False)
class _Session:
    token: int
    expires: float
    next: int = 1
    # The first number of each reservation that may still be sent, in ascending order.
    in_flight: list[int] = dataclasses.field(default_factory=list)


@dataclasses.dataclass
class _Reservation:
    """Consecutive numbers of a session, and how often they were sent."""

    session: _Session
    first: int
    sent: int = 0

    def prefix(self, offset: int = 0) -> tuple[str, int, int]:
        return ("ONCE", self.session.token, self.first + offset)


class _Sessions:
    """The ONCE sessions of one client in one process.

    A session issues no number that would push a command in flight out of the server's window. If all sessions are in that
    state, for example behind a long BLPOP, the client opens another one.
    """

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.requesting = threading.RLock()
        self._lock = threading.RLock()
        self._open: list[_Session] = []

    def reserve(self, count: int, begin: Callable[[], int]) -> _Reservation:
        if reservation := self._reserve_in_open(count):
            return reservation
        with _one_thread_first(self.requesting):
            if reservation := self._reserve_in_open(count):
                return reservation
            session = _Session(int(begin()), time.monotonic() + _SESSION_SECONDS, next=1 + count, in_flight=[1])
            with self._lock:
                self._open.append(session)
            return _Reservation(session, 1)

    def _reserve_in_open(self, count: int) -> _Reservation | None:
        with self._lock:
            now = time.monotonic()
            self._open = [session for session in self._open if session.expires > now]
            for session in self._open:
                first = session.next
                if not session.in_flight or first + count - session.in_flight[0] <= _WINDOW:
                    session.next += count
                    session.in_flight.append(first)
                    return _Reservation(session, first)
        return None

    def release(self, reservation: _Reservation) -> None:
        with self._lock:
            reservation.session.in_flight.remove(reservation.first)

    def discard(self, refused: _Session | None = None) -> None:
        """Discards all sessions, since they usually become invalid together. Does nothing if `refused` was already replaced."""
        with self._lock:
            if refused is None or refused in self._open:
                self._open = []


class _Call:
    """The sequence numbers of one application call. They stay the same across redis-py's retries."""

    def __init__(self, sessions: _Sessions) -> None:
        self._sessions = sessions
        self._reservation: _Reservation | None = None
        self._is_renewed = False

    def attempt(self, count: int, begin: Callable[[], int]) -> _Reservation:
        """The numbers for the next attempt: those of the previous one, if there was one."""
        if self._reservation is None:
            self._reservation = self._sessions.reserve(count, begin)
        self._reservation.sent += 1
        return self._reservation

    def renew(self) -> bool:
        """Handles a refusal of the session. Returns whether the command may be sent again under a new number."""
        assert self._reservation is not None
        self._sessions.discard(self._reservation.session)
        if self._reservation.sent > 1 or self._is_renewed:
            return False
        self.finish()
        self._is_renewed = True
        return True

    def run(self, begin: Callable[[], int], send: Callable[[tuple[str, int, int]], Any]) -> Any:
        """Sends one command or one transaction."""
        while True:
            prefix = self.attempt(1, begin).prefix()
            try:
                return send(prefix)
            except redis.ResponseError as error:
                if not (_is_refusal(error) and self.renew()):
                    raise

    def finish(self) -> None:
        if self._reservation is not None:
            self._sessions.release(self._reservation)
        self._reservation, self._is_renewed = None, False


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


def _kinds_of(commands: dict[str, Any]) -> dict[str, _Kind]:
    """Classifies the reply to COMMAND."""
    kinds = {name: _Kind.READ for name, about in commands.items() if "readonly" in about["flags"]}
    kinds |= {name: _Kind.WRITE for name, about in commands.items() if "write" in about["flags"]}
    kinds |= dict.fromkeys(("eval_ro", "evalsha_ro", "fcall_ro"), _Kind.READ)
    kinds |= dict.fromkeys(("eval", "evalsha", "fcall", "xgroup"), _Kind.WRITE)
    # A node executes the last two outside the Raft log, where ONCE does not apply.
    return kinds | dict.fromkeys(("once", "migrate", "lolwut"), _Kind.OTHER)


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
            self._kinds = [] if is_plain else [self._client._kind(name) for name in names]
            self._only_data = all(kind is not _Kind.OTHER or name in _PUBLISHES for name, kind in zip(names, self._kinds))
            self._call = _Call(sessions)
            self._replies: list[Any] = []
            self._pending: list[int] = []
            try:
                return super().execute(raise_on_error)
            finally:
                self._call.finish()
                self._replies = []
                if not _CHANGES_USER.isdisjoint(names):
                    sessions.discard()

        def _begin(self) -> Any:
            return self._send_command_parse_response(self.connection, "ONCE", "ONCE")

        def _execute_transaction(self, connection: Any, commands: list[_Command], raise_on_error: bool) -> list[Any]:
            execute = super()._execute_transaction
            if _Kind.WRITE not in self._kinds or not self._only_data:
                return execute(connection, commands, raise_on_error)
            replies: list[Any] = self._call.run(self._begin, lambda step: execute(connection, [*commands, (step, {})], raise_on_error))
            return replies[:-1]

        def _execute_pipeline(self, connection: Any, commands: list[_Command], raise_on_error: bool) -> Any:
            if _Kind.WRITE not in self._kinds:
                return super()._execute_pipeline(connection, commands, raise_on_error)
            # All replies to a batch are read before the next batch is sent. A retry continues with the batch that was interrupted.
            while self._pending or self._next_batch():
                self._send_pending(connection, commands)
            if raise_on_error:
                self.raise_first_error(commands, self._replies)
            return self._replies

        def _next_batch(self) -> bool:
            """Selects the next commands, with as many writes as the server's window holds."""
            self._call.finish()
            writes = 0
            for at in range(len(self._replies), len(self._kinds)):
                writes += self._kinds[at] is _Kind.WRITE
                if writes > _WINDOW:
                    break
                self._pending.append(at)
                self._replies.append(None)
            return bool(self._pending)

        def _send_pending(self, connection: Any, commands: list[_Command]) -> None:
            writes = [at for at in self._pending if self._kinds[at] is _Kind.WRITE]
            numbers = self._call.attempt(len(writes), self._begin)
            numbered = {at: (*numbers.prefix(offset), *_words(commands[at][0])) for offset, at in enumerate(writes)}
            connection.send_packed_command(connection.pack_commands([numbered.get(at, commands[at][0]) for at in self._pending]))
            for at in self._pending:
                args, options = commands[at]
                try:
                    self._replies[at] = self.parse_response(connection, args[0], **options)
                except redis.ResponseError as error:
                    self._replies[at] = error
            refused = [at for at in writes if _is_refusal(self._replies[at])]
            # Writes are sent again only if none has overtaken them. The reads after them are repeated, to see their effects.
            if refused and self._call.renew() and refused == writes[-len(refused) :]:
                self._pending = [at for at in self._pending if at >= refused[0] and self._kinds[at] is not _Kind.OTHER]
            else:
                self._pending = []

    return Pipeline


def _after_fork() -> None:
    for client in list(_CLIENTS):
        client._after_fork()


_CLIENTS: weakref.WeakSet[Redis] = weakref.WeakSet()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
