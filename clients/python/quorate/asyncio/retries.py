"""`redis.asyncio` with idempotent retries. `quorate.retries` lists the commands that are sent without a number."""

from typing import Any

import redis.asyncio

from .._core.retries import NumberedClient, NumberedPipeline
from ._runtime import ASYNCIO


class Redis(NumberedClient, redis.asyncio.Redis):  # type: ignore[misc]  # The bases of redis-py disagree on `command_info`.
    """A `redis.asyncio` client whose retries are idempotent. The tasks of one event loop may share it, and a forked child may use it."""

    _runtime = ASYNCIO

    async def execute_command(self, *args: Any, **options: Any) -> Any:
        return await self._number_command(super().execute_command, args, options)

    def pipeline(self, transaction: bool = True, shard_hint: str | None = None) -> "Pipeline":
        return Pipeline(self, transaction, shard_hint)


class Pipeline(NumberedPipeline, redis.asyncio.client.Pipeline):  # type: ignore[misc]
    """A pipeline whose writes are numbered."""

    async def execute(self, raise_on_error: bool = True) -> list[Any]:
        return await self._number_commands(super().execute, raise_on_error)
