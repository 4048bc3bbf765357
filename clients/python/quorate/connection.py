"""A client that knows several nodes, and moves to another one when its node fails."""

from typing import Any

import redis

from ._core.connection import open_client
from .retries import Redis


def connect(*nodes: str, discover: bool = True, **options: Any) -> Redis:
    """Returns a client with idempotent retries. A node is `host:port`, `redis://user:password@host:port/0` or, for TLS, `rediss://…`.

    With `discover`, the client learns the other nodes of the cluster, and uses them when the given ones fail. `options` are those of
    redis-py's client. As in `redis.from_url`, the options in a URL override them.
    """
    db: Redis = open_client(Redis, redis.Redis, nodes, discover, options)
    return db
