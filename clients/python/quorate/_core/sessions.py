"""ONCE sessions and their sequence numbers."""

import contextlib
import dataclasses
import enum
import os
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any

import redis

from .blocking import block_seconds
from .protocol import RAW, Command, error_code, name_of, words
from .runtime import Runtime

# The server remembers this many numbers of a session, counted back from the highest one.
_WINDOW = 256
# A shard forgets a session that has not used it for an hour. The client replaces its sessions well before that.
_SESSION_SECONDS = 1800
# How long a caller waits for another caller's shared request (ONCE or COMMAND) before it sends the request itself.
_SHARED_REQUEST_SECONDS = 5

CHANGES_USER = {"auth", "hello", "reset"}
CHANGES_CONNECTION = CHANGES_USER | {"select", "multi", "exec", "discard", "watch", "unwatch", "client", "readonly", "readwrite", "quit"}
_PUBLISHES = {"publish", "spublish"}
# The code alone would also match the errors of scripts and of ACL rules. redis-py removes the word NOPERM from a message.
_REFUSALS = ("FORGOTTEN this session", "this ONCE session belongs to another user")
# A node can give these errors without looking up the number, so they say nothing about an earlier attempt.
_NOT_APPLIED = ("CLUSTERDOWN", "NOREPLICAS", "MISCONF", "OOM", "OVERLOADED")
# An earlier attempt that arrives late cannot contradict these errors.
_FINAL = ("UNKNOWN", "FORGOTTEN", "NOCLAIM")


class Kind(enum.Enum):
    READ = enum.auto()
    WRITE = enum.auto()
    OTHER = enum.auto()


def _is_refusal(reply: object) -> bool:
    """Whether the server has rejected the session. It has not executed this attempt."""
    return isinstance(reply, redis.ResponseError) and str(reply).startswith(_REFUSALS)


async def retire(ask: Callable[..., Awaitable[Any]], prefix: Sequence[Any], lines: Sequence[Sequence[Any]]) -> bool:
    """Uses up a number with a command that changes nothing. Returns False if the number has a recorded reply.

    The server records no blocking timeout, and no error that has changed nothing. A stalled node could still execute an earlier attempt.
    """
    try:
        # The first key selects the shard that records the number, and all keys together select the region.
        keys = await _keys(ask, lines)
        await ask(*prefix, *(["EXISTS", *keys] if keys else ["PING"]))
    except redis.RedisError as error:
        if str(error).startswith("this number was used"):
            return False
        raise unknown_outcome(error) from error
    return True


async def _keys(ask: Callable[..., Awaitable[Any]], lines: Sequence[Sequence[Any]]) -> list[bytes]:
    keys: list[bytes] = []
    for line in lines:
        try:
            keys += await ask("COMMAND", "GETKEYS", *words(line), **RAW)
        except redis.ResponseError as error:
            # The command has no keys, or is malformed.
            if error_code(error) != "ERR":
                raise
    return keys


def unknown_outcome(cause: object) -> redis.ResponseError:
    return redis.ResponseError(f"UNKNOWN an earlier attempt may still be applied: {cause}")


@contextlib.asynccontextmanager
async def one_caller_first(runtime: Runtime, mutex: Any) -> AsyncIterator[None]:
    """Lets one caller make a request while the others wait. A connection that hangs delays them only for a bounded time."""
    is_held = await runtime.acquire(mutex, _SHARED_REQUEST_SECONDS)
    try:
        yield
    finally:
        if is_held:
            mutex.release()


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
    # The attempts of a single command or transaction that are known not to be applied.
    not_applied: int = 0

    def prefix(self, offset: int = 0) -> tuple[str, int, int]:
        return ("ONCE", self.session.token, self.first + offset)


class Sessions:
    """The ONCE sessions of one client in one process.

    A session issues no number that would push a command in flight out of the server's window. If all sessions are in that
    state, for example behind a long BLPOP, the client opens another one.
    """

    def __init__(self, runtime: Runtime) -> None:
        self.pid, self._runtime = os.getpid(), runtime
        # Held during the requests ONCE and COMMAND, respectively.
        self.requesting, self.classifying = runtime.mutex(), runtime.mutex()
        self._lock = threading.RLock()
        self._open: list[_Session] = []

    async def reserve(self, count: int, begin: Callable[[], Awaitable[int]]) -> _Reservation:
        if reservation := self._reserve_in_open(count):
            return reservation
        async with one_caller_first(self._runtime, self.requesting):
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


class Call:
    """The sequence numbers of one application call. They stay the same across redis-py's retries."""

    def __init__(self, sessions: Sessions) -> None:
        self._sessions = sessions
        self._reservation: _Reservation | None = None
        self._is_renewed = False

    async def attempt(self, count: int, begin: Callable[[], Awaitable[int]]) -> _Reservation:
        """The numbers for the next attempt: those of the previous one, if there was one."""
        if self._reservation is None:
            self._reservation = await self._sessions.reserve(count, begin)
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

    def may_run_later(self, reply: Any, args: Sequence[Any] = ()) -> bool:
        """Whether an attempt got no reply, and the server may not have recorded this one. `args` is the command, unless it is in a transaction."""
        if self._reservation is None or self._reservation.sent - self._reservation.not_applied <= 1:
            return False
        if isinstance(reply, redis.ResponseError):
            return error_code(reply) not in _NOT_APPLIED + _FINAL and not _is_refusal(reply)
        return bool(args) and not reply and block_seconds(name_of(args), args) > 0

    async def run(
        self, ask: Callable[..., Awaitable[Any]], send: Callable[[tuple[str, int, int]], Awaitable[Any]], lines: Sequence[Sequence[Any]]
    ) -> Any:
        """Sends one command or one transaction, which consists of `lines`. `ask` sends any other command on the same connection."""
        while True:
            reservation = await self.attempt(1, lambda: ask("ONCE"))
            try:
                reply = await send(reservation.prefix())
            except redis.ResponseError as error:
                reservation.not_applied += error_code(error) in _NOT_APPLIED
                if _is_refusal(error) and self.renew():
                    continue
                if not self.may_run_later(error):
                    raise
                if await retire(ask, reservation.prefix(), lines):
                    # If redis-py retries after this error, it needs a new number.
                    self.finish()
                    raise
            else:
                if not self.may_run_later(reply, lines[0]) or await retire(ask, reservation.prefix(), lines):
                    return reply
            # This fetches the recorded reply.
            return await send(reservation.prefix())

    async def after_retries(self, attempts: Callable[[], Awaitable[Any]]) -> Any:
        """Runs redis-py's retry loop, which needs the original errors for `retry_on_error`, and translates the last one."""
        try:
            return await attempts()
        except redis.ResponseError as error:
            if (outcome := self.outcome_of(error)) is not error:
                raise outcome from error
            raise

    def outcome_of(self, reply: Any) -> Any:
        """The reply for the caller, who would take "not applied" for the outcome of all attempts."""
        if self._reservation is None or (code := error_code(reply)) not in _NOT_APPLIED:
            return reply
        if self._reservation.sent in (1, self._reservation.not_applied):
            return reply
        return redis.ResponseError(f"UNKNOWN an earlier attempt may have been applied, and the last one has failed with {code}")

    def finish(self) -> None:
        if self._reservation is not None:
            self._sessions.release(self._reservation)
        self._reservation, self._is_renewed = None, False


def kinds_of(commands: dict[str, Any]) -> dict[str, Kind]:
    """Classifies the reply to COMMAND."""
    kinds = {name: Kind.READ for name, about in commands.items() if "readonly" in about["flags"]}
    kinds |= {name: Kind.WRITE for name, about in commands.items() if "write" in about["flags"]}
    kinds |= dict.fromkeys(("eval_ro", "evalsha_ro", "fcall_ro"), Kind.READ)
    kinds |= dict.fromkeys(("eval", "evalsha", "fcall", "xgroup"), Kind.WRITE)
    # A node executes the last three outside the Raft log, where ONCE does not apply. FT.DROPINDEX does so with DD.
    return kinds | dict.fromkeys(("once", "migrate", "lolwut", "ft.dropindex"), Kind.OTHER)


class Batches:
    """The state of one pipeline across redis-py's retries.

    Its commands are sent in batches. All replies to a batch are read before the next batch is sent, and a retry continues with the batch
    that was interrupted.
    """

    def __init__(self, names: list[str], kinds: list[Kind], call: Call) -> None:
        self._kinds, self._call = kinds, call
        self.has_writes = Kind.WRITE in kinds
        # Whether a transaction of these commands gets a number.
        self.is_numbered = self.has_writes and all(kind is not Kind.OTHER or name in _PUBLISHES for name, kind in zip(names, kinds))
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
            writes += self._kinds[at] is Kind.WRITE
            if writes > _WINDOW:
                break
            self.pending.append(at)
            self.replies.append(None)
        return bool(self.pending)

    def writes(self) -> list[int]:
        return [at for at in self.pending if self._kinds[at] is Kind.WRITE]

    def lines(self, commands: Sequence[Command], numbers: _Reservation) -> list[Any]:
        numbered = {at: (*numbers.prefix(offset), *words(commands[at][0])) for offset, at in enumerate(self.writes())}
        return [numbered.get(at, commands[at][0]) for at in self.pending]

    def settle(self) -> None:
        """Ends the batch after its replies have been read, or keeps the commands that must be sent again."""
        writes = self.writes()
        for at in writes:
            self.replies[at] = self._call.outcome_of(self.replies[at])
        refused = [at for at in writes if _is_refusal(self.replies[at])]
        # Writes are sent again only if none has overtaken them. The reads after them are repeated, to see their effects.
        if refused and self._call.renew() and refused == writes[-len(refused) :]:
            self.pending = [at for at in self.pending if at >= refused[0] and self._kinds[at] is not Kind.OTHER]
        else:
            self.pending = []
