"""An asyncio client that knows several nodes, and moves to the next one when its node fails."""

from typing import Any

import redis.asyncio

from .._core.connection import open_client
from .retries import Redis


def connect(*nodes: str, discover: bool = True, **options: Any) -> Redis:
    """Like `quorate.connect`. `options` are those of `redis.asyncio.Redis`."""
    db: Redis = open_client(Redis, redis.asyncio.Redis, nodes, discover, options)
    return db
