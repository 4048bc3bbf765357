"""Idempotent claims: after an error, the next request gets the jobs of a reply that was lost."""

import os
import time
from typing import Any

import redis

from .client import Client
from .protocol import BATCH_MAX, Deadline, Line, block_ms, error_code, is_unavailable, is_unsupported, ms, options

# A request is repeated for one visibility timeout, and at least this long, which is more than the detection of a stalled node takes.
_REQUEST_SECONDS_MIN = 12


class Claimer:
    def __init__(self, client: Client, queue: str, visibility_timeout: float, group: str | None) -> None:
        self._client, self._queue = client, queue
        self._line = ["QPOP", queue, ms(visibility_timeout), *options(GROUP=group)]
        self._request_id, self._count_max = "", BATCH_MAX
        self._patience = max(visibility_timeout, _REQUEST_SECONDS_MIN)
        self._reply_due: Deadline | None = None
        # Without QSTART: the ONCE session, its last number, and the request that has no reply yet, with the time of its first attempt.
        self._session: int | None = None
        self._number = 0
        self._has_sessions = True
        self._unanswered: tuple[Line, float] | None = None

    async def claim(self, count: int, has_tasks: bool) -> tuple[list[Any], float]:
        """Waits briefly for jobs. Also returns a time that is not after the start of their visibility timeout."""
        line = [*self._line, "COUNT", min(count, self._count_max), "BLOCK", block_ms(self._client.db)]
        # Only the reply to REQUEST names the task of a job, so a worker with tasks gets the error of the server instead of the fallback.
        if self._unanswered or not await self._client.supports("QSTART", self._queue, 1):
            if self._unanswered or not has_tasks:
                return await self._claim_in_session(line)
            await self._client.idempotent("QSTART", self._queue, 1)
        self._request_id, sent = self._request_id or os.urandom(16).hex(), time.monotonic()
        self._reply_due = self._reply_due or Deadline(self._patience)
        try:
            jobs = await self._client.idempotent(*line, "REQUEST", self._request_id)
        except redis.RedisError as error:
            if type(error) is not redis.ConnectionError:
                self._reply_due = None
            elif not self._reply_due.left():
                # The reply may exceed the server's output buffer limit. Its claims expire without using an attempt.
                self._request_id, self._count_max, self._reply_due = "", 1, None
            raise
        if jobs:
            self._request_id, self._count_max = "", self._count_max + 1
        self._reply_due = None
        return jobs or [], sent

    async def _claim_in_session(self, line: Line) -> tuple[list[Any], float]:
        line, sent = self._unanswered = self._unanswered or ([*await self._next_number(), *line], time.monotonic())
        try:
            jobs = await self._client.idempotent(*line)
        except redis.ResponseError as error:
            if not is_unavailable(error):
                self._unanswered = None
            if error_code(error) in ("FORGOTTEN", "NOPERM"):
                self._session = None
            raise
        self._unanswered = None
        return jobs or [], sent

    async def _next_number(self) -> Line:
        if self._session is None and self._has_sessions:
            try:
                self._session = await self._client.idempotent("ONCE")
            except redis.ResponseError as error:
                if is_unavailable(error):
                    raise
                self._has_sessions = not is_unsupported(error)
        self._number += 1
        return [] if self._session is None else ["ONCE", self._session, self._number]
