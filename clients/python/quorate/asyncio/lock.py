"""A distributed lock for asyncio that renews itself and has a fencing token."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

import redis.asyncio

from .._core.lock import BaseLock
from ._runtime import ASYNCIO


class Lock(BaseLock[redis.asyncio.Redis]):
    """Like `quorate.Lock`, for `async with`. A task renews the lock, so the holder must not block the event loop."""

    _runtime = ASYNCIO

    acquire = BaseLock._acquire
    release = BaseLock._release

    @contextlib.asynccontextmanager
    async def transaction(self) -> AsyncIterator[redis.asyncio.client.Pipeline]:
        """A transaction that runs at the end of the block if the lock is still held. Otherwise it changes nothing and raises LockLost."""
        with self._record() as recording:
            async with recording.pipeline:
                yield recording.guard()
                await self._commit(recording)

    async def __aenter__(self) -> Lock:
        self._check_entry(await self.acquire(self._timeout))
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with self._exiting(kind):
            await self.release()
