"""A durable subscriber of a stream, for asyncio. Its writes and its position change in one transaction."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from typing import Any

import redis.asyncio

from .._protocol import is_stale_token, is_unavailable, log, pauses
from ..errors import EntriesLost
from ..subscriber import _Subscription


@dataclasses.dataclass(frozen=True)
class Batch:
    """Entries as pairs of an ID and the fields. The commands added to `transaction` take effect exactly once. Do not execute it."""

    entries: list[tuple[str, dict[Any, Any]]]
    transaction: redis.asyncio.client.Pipeline


class Subscriber(_Subscription):
    """Like `quorate.Subscriber`, with a coroutine function as the handler."""

    def __init__(
        self, db: redis.asyncio.Redis, stream: str, name: str, *, start: str = "0", count: int = 100, match: tuple[str, str] | None = None
    ) -> None:
        super().__init__(stream, name, start, count, match)
        self._db, self._stopping = db, asyncio.Event()

    async def subscribe(self) -> None:
        """Creates the stream and the subscriber unless they exist. The first `poll` does this too."""
        try:
            await self._db.execute_command("XGROUP", "CREATE", self.stream, self.name, self._start, "MKSTREAM")
        except redis.ResponseError as error:
            if not str(error).startswith("BUSYGROUP"):
                raise
        self._exists = True

    async def seek(self, entry_id: str) -> None:
        """Continues after this ID, and accepts all gaps so far."""
        await self._db.execute_command("XGROUP", "SETID", self.stream, self.name, entry_id)

    async def poll(self, handler: Callable[[Batch], Awaitable[object]], *, block: bool = False) -> bool:
        """Handles one batch. Returns False if there was none. With `block`, it waits for up to a second.

        If the handler raises an exception, nothing is committed, and the next call gets the same entries.
        """
        if not self._exists:
            await self.subscribe()
        try:
            reply = await self._db.execute_command(*self._read_line(self._db, block))
        except redis.ResponseError as error:
            if str(error).startswith("LOST"):
                raise EntriesLost(str(error)) from error
            raise
        if reply is None:
            return False
        first, last, entries = reply
        async with self._db.pipeline() as transaction:
            if entries:
                await handler(Batch(self._entries(entries), transaction))
            transaction.execute_command("XGROUP", "ACK", self.stream, self.name, first, last)
            try:
                await transaction.execute()
            except redis.ResponseError as error:
                # Otherwise another process with the same name has handled the batch.
                if not is_stale_token(error):
                    raise
        return True

    async def run(self, handler: Callable[[Batch], Awaitable[object]]) -> None:
        """Handles batches until `stop` is called. It waits while the cluster is unavailable, and raises any other error."""
        waits = pauses(0.05, 2)
        while not self._stopping.is_set():
            try:
                await self.poll(handler, block=True)
                waits = pauses(0.05, 2)
            except redis.RedisError as error:
                if not is_unavailable(error):
                    raise
                log.warning("subscriber %s of %s: %s", self.name, self.stream, error)
                await asyncio.sleep(next(waits))

    def stop(self) -> None:
        """Makes `run` return after the current batch."""
        self._stopping.set()
