"""A distributed lock for asyncio that renews itself and has a fencing token."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator

import redis.asyncio

from .._protocol import Deadline, is_stale_token, ms
from ..errors import LockLost
from ..lock import _LockState


class Lock(_LockState):
    """Like `quorate.Lock`, for `async with`. A task renews the lock, so the holder must not block the event loop."""

    def __init__(self, db: redis.asyncio.Redis, name: str, *, ttl: float = 30, timeout: float | None = None) -> None:
        super().__init__(name, ttl, timeout)
        self._db = db

    async def acquire(self, timeout: float | None = None) -> bool:
        """Waits for the lock and starts to renew it. Returns False after `timeout` seconds. With 0 it tries once."""
        deadline = Deadline(timeout)
        while True:
            self._valid_until = time.monotonic() + self._ttl
            token = await self._db.execute_command(*self._lock_line(self._db, deadline))
            if token is not None and (not self._is_old() or await self._renew(token)):
                break
            if not deadline.left():
                return False
        self._token, self._keeper = token, asyncio.create_task(self._keep(token))
        return True

    async def release(self) -> None:
        """Releases the lock. Raises LockLost if it was lost."""
        token, self._token = self.token, None
        self._keeper.cancel()
        with self._detecting_loss():
            await self._db.execute_command("RELEASE", self.name, token)

    @contextlib.asynccontextmanager
    async def transaction(self) -> AsyncIterator[redis.asyncio.client.Pipeline]:
        """A transaction that runs at the end of the block if the lock is still held. Otherwise it changes nothing and raises LockLost."""
        async with self._db.pipeline() as transaction:
            yield transaction
            transaction.execute_command("EXTEND", self.name, self.token, 0)
            with self._detecting_loss():
                await transaction.execute()

    async def __aenter__(self) -> Lock:
        if not await self.acquire(self._timeout):
            raise TimeoutError(f"another client holds the lock {self.name}")
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # A failed release must not hide the exception of the block.
        with contextlib.suppress(*([LockLost, redis.RedisError] if kind else [])):
            await self.release()

    async def _renew(self, token: int) -> bool:
        """Returns False if the lock is lost."""
        sent = time.monotonic()
        try:
            await self._db.execute_command("EXTEND", self.name, token, ms(self._ttl))
        except redis.RedisError as error:
            return self._renewal_failed(error) if self._token == token else not is_stale_token(error)
        self._valid_until = sent + self._ttl
        return True

    async def _keep(self, token: int) -> None:
        while self._token == token:
            await asyncio.sleep(self._ttl / 3)
            if not await self._renew(token):
                return
