"""A durable subscriber of a stream."""

from collections.abc import Callable
from typing import Any, Generic, TypeVar

import redis

from ..errors import EntriesLost
from .client import Client, Transaction
from .handlers import call_handler, check_handler
from .protocol import Line, block_ms, error_code, is_stale_token, is_unavailable, log, pauses, text
from .recording import Recording
from .runtime import Runtime

Db = TypeVar("Db")


class BaseSubscriber(Generic[Db]):
    _runtime: Runtime
    _batch_class: type

    def __init__(self, db: Db, stream: str, name: str, *, start: str = "0", count: int = 100, match: tuple[str, str] | None = None) -> None:
        self._client, self._stopping, self._exists = Client(self._runtime, db), self._runtime.event(), False
        self.stream, self.name, self._start, self._count, self._match = stream, name, start, count, match

    def stop(self) -> None:
        """Makes `run` return after the current batch."""
        self._stopping.set()

    async def _subscribe(self) -> None:
        """Creates the stream and the subscriber unless they exist. The first `poll` does this too."""
        try:
            await self._client.command("XGROUP", "CREATE", self.stream, self.name, self._start, "MKSTREAM")
        except redis.ResponseError as error:
            if error_code(error) != "BUSYGROUP":
                raise
        self._exists = True

    async def _seek(self, entry_id: str) -> None:
        """Continues after this ID, and accepts all gaps so far."""
        await self._client.command("XGROUP", "SETID", self.stream, self.name, entry_id)

    async def _run(self, handler: Callable[[Any], object]) -> None:
        waits = pauses()
        while not self._stopping.is_set():
            try:
                await self._poll(handler, block=True, resends=True)
                waits = pauses()
            except redis.RedisError as error:
                if not is_unavailable(error) and error_code(error) != "FORGOTTEN":
                    raise
                await self._pause(error, next(waits))

    async def _poll(self, handler: Callable[[Any], object], block: bool, resends: bool = False) -> bool:
        check_handler(self._runtime, handler)
        if (reply := await self._read(block)) is None:
            return False
        first, last, entries = reply
        recording = Recording(self._client)
        try:
            if entries:
                pairs = [(text(entry_id), dict(zip(fields[::2], fields[1::2]))) for entry_id, fields in entries]
                await call_handler(self._runtime, handler, self._batch_class(pairs, recording.guard()))
            recording.close()
            recording.check_complete()
            await self._commit(Transaction(self._client, recording.pipeline), ["XGROUP", "ACK", self.stream, self.name, first, last], resends)
        finally:
            recording.close()
            await self._runtime.resolve(recording.pipeline.reset())
        return True

    async def _read(self, block: bool) -> Any:
        if not self._exists:
            await self._subscribe()
        line = ["XSUB", self.stream, self.name, "COUNT", self._count, *(["BLOCK", block_ms(self._client.db)] if block else [])]
        try:
            return await self._client.command(*line, *(["MATCH", *self._match] if self._match else []))
        except redis.ResponseError as error:
            if error_code(error) == "LOST":
                raise EntriesLost(str(error)) from error
            raise

    async def _commit(self, transaction: Transaction, acknowledgement: Line, resends: bool) -> None:
        for pause in pauses():
            try:
                await transaction.execute(acknowledgement, raise_on_error=True)
                return
            except redis.RedisError as error:
                # An earlier attempt, or another process with the same name, has committed the batch.
                if is_stale_token(error):
                    return
                # The server discards the whole transaction if a full queue refuses one of its jobs.
                is_full = isinstance(error, redis.exceptions.ExecAbortError) and error_code(error) == "OVERLOADED"
                if not (resends and (is_full or is_unavailable(error))):
                    raise
                # After WATCH, the handler has to read again.
                if await self._pause(error, pause if transaction.is_repeatable else 1) or not transaction.is_repeatable:
                    return

    async def _pause(self, error: Exception, seconds: float) -> bool:
        """Returns whether the subscriber is stopping."""
        log.warning("subscriber %s of %s: %s", self.name, self.stream, error)
        return await self._stopping.wait(seconds)
