"""A durable subscriber of a stream. Its writes and its position change in one transaction."""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Callable
from typing import Any

import redis

from ._protocol import Line, block_ms, is_stale_token, is_unavailable, log, pauses, text
from .errors import EntriesLost


@dataclasses.dataclass(frozen=True)
class Batch:
    """Entries as pairs of an ID and the fields. The commands added to `transaction` take effect exactly once. Do not execute it."""

    entries: list[tuple[str, dict[Any, Any]]]
    transaction: redis.client.Pipeline


class _Subscription:
    """What the synchronous and the asyncio subscriber have in common."""

    def __init__(self, stream: str, name: str, start: str, count: int, match: tuple[str, str] | None) -> None:
        self.stream, self.name, self._start, self._count, self._match = stream, name, start, count, match
        self._exists = False

    def _read_line(self, db: Any, block: bool) -> Line:
        line = ["XSUB", self.stream, self.name, "COUNT", self._count]
        return line + (["BLOCK", block_ms(db)] if block else []) + (["MATCH", *self._match] if self._match else [])

    @staticmethod
    def _entries(reply: Any) -> list[tuple[str, dict[Any, Any]]]:
        return [(text(entry_id), dict(zip(fields[::2], fields[1::2]))) for entry_id, fields in reply]


class Subscriber(_Subscription):
    """The subscriber `name` of a stream.

    A new subscriber starts after the ID `start`: "0" for all entries, or "$" for those that are added after `subscribe`. A batch has up to
    `count` entries. `match` is a field and a glob pattern that select entries.
    """

    def __init__(self, db: redis.Redis, stream: str, name: str, *, start: str = "0", count: int = 100, match: tuple[str, str] | None = None) -> None:
        super().__init__(stream, name, start, count, match)
        self._db, self._stopping = db, threading.Event()

    def subscribe(self) -> None:
        """Creates the stream and the subscriber unless they exist. The first `poll` does this too."""
        try:
            self._db.execute_command("XGROUP", "CREATE", self.stream, self.name, self._start, "MKSTREAM")
        except redis.ResponseError as error:
            if not str(error).startswith("BUSYGROUP"):
                raise
        self._exists = True

    def seek(self, entry_id: str) -> None:
        """Continues after this ID, and accepts all gaps so far."""
        self._db.execute_command("XGROUP", "SETID", self.stream, self.name, entry_id)

    def poll(self, handler: Callable[[Batch], object], *, block: bool = False) -> bool:
        """Handles one batch. Returns False if there was none. With `block`, it waits for up to a second.

        If the handler raises an exception, nothing is committed, and the next call gets the same entries.
        """
        if not self._exists:
            self.subscribe()
        try:
            reply = self._db.execute_command(*self._read_line(self._db, block))
        except redis.ResponseError as error:
            if str(error).startswith("LOST"):
                raise EntriesLost(str(error)) from error
            raise
        if reply is None:
            return False
        first, last, entries = reply
        with self._db.pipeline() as transaction:
            if entries:
                handler(Batch(self._entries(entries), transaction))
            transaction.execute_command("XGROUP", "ACK", self.stream, self.name, first, last)
            try:
                transaction.execute()
            except redis.ResponseError as error:
                # Otherwise another process with the same name has handled the batch.
                if not is_stale_token(error):
                    raise
        return True

    def run(self, handler: Callable[[Batch], object]) -> None:
        """Handles batches until `stop` is called. It waits while the cluster is unavailable, and raises any other error."""
        waits = pauses(0.05, 2)
        while not self._stopping.is_set():
            try:
                self.poll(handler, block=True)
                waits = pauses(0.05, 2)
            except redis.RedisError as error:
                if not is_unavailable(error):
                    raise
                log.warning("subscriber %s of %s: %s", self.name, self.stream, error)
                self._stopping.wait(next(waits))

    def stop(self) -> None:
        """Makes `run` return after the current batch."""
        self._stopping.set()
