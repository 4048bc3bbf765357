"""ONCE sessions and their sequence numbers, for the synchronous and the asyncio client. This module sends nothing itself."""

import asyncio
import contextlib
import dataclasses
import enum
import os
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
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
            return self._reserve_in_new(count, begin())

    async def reserve_async(self, count: int, begin: Callable[[], Awaitable[int]], requesting: asyncio.Lock) -> _Reservation:
        if reservation := self._reserve_in_open(count):
            return reservation
        async with requesting:
            return self._reserve_in_open(count) or self._reserve_in_new(count, await begin())

    def _reserve_in_new(self, count: int, token: int) -> _Reservation:
        session = _Session(int(token), time.monotonic() + _SESSION_SECONDS, next=1 + count, in_flight=[1])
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


def _kinds_of(commands: dict[str, Any]) -> dict[str, _Kind]:
    """Classifies the reply to COMMAND."""
    kinds = {name: _Kind.READ for name, about in commands.items() if "readonly" in about["flags"]}
    kinds |= {name: _Kind.WRITE for name, about in commands.items() if "write" in about["flags"]}
    kinds |= dict.fromkeys(("eval_ro", "evalsha_ro", "fcall_ro"), _Kind.READ)
    kinds |= dict.fromkeys(("eval", "evalsha", "fcall", "xgroup"), _Kind.WRITE)
    # A node executes the last two outside the Raft log, where ONCE does not apply.
    return kinds | dict.fromkeys(("once", "migrate", "lolwut"), _Kind.OTHER)


class _AsyncCall(_Call):
    """The same for the asyncio client. `requesting` lets one task open a session while the others wait."""

    def __init__(self, sessions: _Sessions, requesting: asyncio.Lock) -> None:
        super().__init__(sessions)
        self._requesting = requesting

    async def attempt_async(self, count: int, begin: Callable[[], Awaitable[int]]) -> _Reservation:
        if self._reservation is None:
            self._reservation = await self._sessions.reserve_async(count, begin, self._requesting)
        self._reservation.sent += 1
        return self._reservation

    async def run_async(self, begin: Callable[[], Awaitable[int]], send: Callable[[tuple[str, int, int]], Awaitable[Any]]) -> Any:
        while True:
            prefix = (await self.attempt_async(1, begin)).prefix()
            try:
                return await send(prefix)
            except redis.ResponseError as error:
                if not (_is_refusal(error) and self.renew()):
                    raise


class _Batches:
    """The state of one pipeline across redis-py's retries.

    Its commands are sent in batches. All replies to a batch are read before the next batch is sent, and a retry continues with the batch
    that was interrupted.
    """

    def __init__(self, names: list[str], kinds: list[_Kind], call: _Call) -> None:
        self._kinds, self._call = kinds, call
        self.has_writes = _Kind.WRITE in kinds
        # Whether a transaction of these commands gets a number.
        self.is_numbered = self.has_writes and all(kind is not _Kind.OTHER or name in _PUBLISHES for name, kind in zip(names, kinds))
        self.replies: list[Any] = []
        # The positions of the commands in the current batch.
        self.pending: list[int] = []

    def advance(self) -> bool:
        """Selects the next commands, with as many writes as the server's window holds. Returns False after the last batch."""
        if self.pending:
            return True
        self._call.finish()
        writes = 0
        for at in range(len(self.replies), len(self._kinds)):
            writes += self._kinds[at] is _Kind.WRITE
            if writes > _WINDOW:
                break
            self.pending.append(at)
            self.replies.append(None)
        return bool(self.pending)

    def writes(self) -> list[int]:
        return [at for at in self.pending if self._kinds[at] is _Kind.WRITE]

    def lines(self, commands: Sequence[_Command], numbers: _Reservation) -> list[Any]:
        numbered = {at: (*numbers.prefix(offset), *_words(commands[at][0])) for offset, at in enumerate(self.writes())}
        return [numbered.get(at, commands[at][0]) for at in self.pending]

    def settle(self) -> None:
        """Ends the batch after its replies have been read, or keeps the commands that must be sent again."""
        writes = self.writes()
        refused = [at for at in writes if _is_refusal(self.replies[at])]
        # Writes are sent again only if none has overtaken them. The reads after them are repeated, to see their effects.
        if refused and self._call.renew() and refused == writes[-len(refused) :]:
            self.pending = [at for at in self.pending if at >= refused[0] and self._kinds[at] is not _Kind.OTHER]
        else:
            self.pending = []
