"""A durable subscriber of a stream, for asyncio. Its writes and its position change in one transaction."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import redis.asyncio

from .._core.subscriber import BaseSubscriber
from ._runtime import ASYNCIO


@dataclasses.dataclass(frozen=True)
class Batch:
    """Entries as pairs of an ID and the fields. The commands added to `transaction` take effect exactly once. `execute` raises TypeError."""

    entries: list[tuple[str, dict[Any, Any]]]
    transaction: redis.asyncio.client.Pipeline


class Subscriber(BaseSubscriber[redis.asyncio.Redis]):
    """Like `quorate.Subscriber`, with a coroutine function as the handler."""

    _runtime, _batch_class = ASYNCIO, Batch

    subscribe = BaseSubscriber._subscribe
    seek = BaseSubscriber._seek

    async def poll(self, handler: Callable[[Batch], object], *, block: bool = False) -> bool:
        """Handles one batch. Returns False if there was none. With `block`, it waits for up to a second.

        If the handler raises an exception, nothing is committed, and the next call gets the same entries.
        """
        return await self._poll(handler, block)

    async def run(self, handler: Callable[[Batch], object]) -> None:
        """Handles batches until `stop` is called. It waits while the cluster is unavailable or a queue is full, and raises any other error."""
        await self._run(handler)
