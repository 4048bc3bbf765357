"""A distributed lock that renews itself and has a fencing token."""

import contextlib
import dataclasses
import time
from collections.abc import Callable, Iterator
from typing import Any, Generic, TypeVar

import redis

from ..errors import LockLost
from .cancellation import shield
from .client import Client
from .connection import check_node
from .protocol import Deadline, block_ms, is_stale_token, log, ms
from .recording import Recording
from .runtime import Event, Runtime
from .turns import Turn

Db = TypeVar("Db")


@dataclasses.dataclass
class _Grant:
    token: int
    valid_until: float
    """The time until which the server certainly keeps the lock, by this host's clock."""
    ended: Event


class BaseLock(Generic[Db]):
    _runtime: Runtime

    def __init__(self, db: Db, name: str, *, ttl: float = 30, timeout: float | None = None) -> None:
        self._client, self.name, self._ttl, self._timeout = Client(self._runtime, db), name, ttl, timeout
        self._grant: _Grant | None = None

    @property
    def token(self) -> int:
        """The fencing token. It is greater than that of every earlier holder."""
        return self._acquired().token

    @property
    def is_held(self) -> bool:
        """False if the lock is lost, or could not be renewed in time. Use it to stop early. Only the token protects writes."""
        return (grant := self._grant) is not None and not grant.ended.is_set() and time.monotonic() < grant.valid_until

    async def _acquire(self, timeout: float | None = None) -> bool:
        """Waits for the lock and starts to renew it. Returns False after `timeout` seconds. With 0 it tries once."""
        self._check_unused()
        if (deadline := Deadline(timeout)).left():
            turn = Turn[_Grant | None](self._client, deadline, "lock", self.name)
            grant = await turn.take(lambda: self._request(turn.left), self._give_back)
        else:
            grant = await shield(self._runtime, lambda: self._request(deadline.left), self._give_back)
        if grant:
            self._grant = grant
            self._runtime.spawn(f"lock-{self.name}", self._keep(grant))
        return grant is not None

    async def _release(self) -> None:
        """Releases the lock. Raises LockLost if it was lost."""
        grant, self._grant = self._acquired(), None
        grant.ended.set()
        with self._detecting_loss(grant):
            await shield(self._runtime, lambda: self._give_back(grant))

    def _check_entry(self, is_acquired: bool) -> None:
        if not is_acquired:
            raise TimeoutError(f"another client holds the lock {self.name}")

    @staticmethod
    def _exiting(kind: type[BaseException] | None) -> contextlib.suppress:
        """A failed release must not hide the exception of the block."""
        return contextlib.suppress(*([LockLost, redis.RedisError] if kind else []))

    @contextlib.contextmanager
    def _record(self) -> Iterator[Recording]:
        recording = Recording(self._client, self._execute)
        try:
            yield recording
        finally:
            recording.close()

    async def _commit(self, recording: Recording) -> None:
        recording.close()
        recording.check_complete()
        await self._execute(recording.pipeline, True)

    async def _execute(self, pipeline: Any, raise_on_error: bool) -> list[Any]:
        """Executes the commands if the lock is still held, and returns their replies."""
        # After WATCH without multi(), `execute_command` would send the check at once.
        queue = pipeline.pipeline_execute_command if getattr(pipeline, "watching", False) else pipeline.execute_command
        queue("EXTEND", self.name, self.token, 0)
        with self._detecting_loss(self._acquired()):
            return list(await self._runtime.request(pipeline.execute(raise_on_error=raise_on_error)))[:-1]

    def _acquired(self) -> _Grant:
        if self._grant is None:
            raise RuntimeError(f"the lock {self.name} is not acquired")
        return self._grant

    def _check_unused(self) -> None:
        if self._grant is not None:
            raise RuntimeError(f"the lock {self.name} is already acquired: each thread or task needs its own Lock")

    async def _request(self, left: Callable[[], float]) -> _Grant | None:
        while True:
            self._check_unused()
            sent, block = time.monotonic(), ["BLOCK", block_ms(self._client.db, left())] if left() else []
            if (token := await self._client.command("LOCK", self.name, ms(self._ttl), *block)) is not None:
                grant = _Grant(token, sent + self._ttl, self._runtime.event())
                # After a long wait, the client cannot tell when the server granted the lock.
                if time.monotonic() - sent > self._ttl / 3:
                    await self._renew(grant)
                if not grant.ended.is_set():
                    return grant
            if not left():
                return None

    async def _give_back(self, grant: _Grant | None) -> None:
        if grant:
            await self._client.command("RELEASE", self.name, grant.token)

    async def _keep(self, grant: _Grant) -> None:
        # A renewal is due when two thirds of the ttl are left. After a failure, that time has passed.
        while not await grant.ended.wait(max(grant.valid_until - self._ttl * 2 / 3 - time.monotonic(), min(self._ttl / 10, 1))):
            answered = self._runtime.event()
            self._runtime.spawn(f"lock-{self.name}", self._renew(grant), answered.set)
            # The lock may expire before the socket timeout reveals a stalled node.
            while not await answered.wait(max(self._ttl / 10, 0.2)) and not grant.ended.is_set():
                await check_node(self._runtime, self._client.db)

    async def _renew(self, grant: _Grant) -> None:
        sent = time.monotonic()
        try:
            await self._client.command("EXTEND", self.name, grant.token, ms(self._ttl))
            grant.valid_until = sent + self._ttl
        except redis.RedisError as error:
            # A renewal can cross the release.
            if self._grant is grant:
                log.warning("could not renew the lock %s: %s", self.name, error)
            if is_stale_token(error):
                grant.ended.set()

    @contextlib.contextmanager
    def _detecting_loss(self, grant: _Grant) -> Iterator[None]:
        try:
            yield
        except redis.ResponseError as error:
            if not is_stale_token(error):
                raise
            grant.ended.set()
            raise LockLost(f"the lock {self.name} has expired or was deleted") from error
