"""A durable subscriber of a stream. Its writes and its position change in one transaction."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import redis

from ._core.subscriber import BaseSubscriber
from ._runtime import THREADS, blocking, run


@dataclasses.dataclass(frozen=True)
class Batch:
    """Entries as pairs of an ID and the fields. The commands added to `transaction` take effect exactly once. `execute` raises TypeError."""

    entries: list[tuple[str, dict[Any, Any]]]
    transaction: redis.client.Pipeline


class Subscriber(BaseSubscriber[redis.Redis]):
    """The subscriber `name` of a stream.

    A new subscriber starts after the ID `start`: "0" for all entries, or "$" for those that are added after `subscribe`. A batch has up to
    `count` entries. `match` is a field and a glob pattern that select entries.
    """

    _runtime, _batch_class = THREADS, Batch

    subscribe = blocking(BaseSubscriber._subscribe)
    seek = blocking(BaseSubscriber._seek)

    def poll(self, handler: Callable[[Batch], object], *, block: bool = False) -> bool:
        """Handles one batch. Returns False if there was none. With `block`, it waits for up to a second.

        If the handler raises an exception, nothing is committed, and the next call gets the same entries.
        """
        return run(self._poll(handler, block))

    def run(self, handler: Callable[[Batch], object]) -> None:
        """Handles batches until `stop` is called. It waits while the cluster is unavailable or a queue is full, and raises any other error."""
        run(self._run(handler))
