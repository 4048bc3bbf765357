"""An asyncio client that knows several nodes, and moves to the next one when its node fails."""

from typing import Any

from ..connection import _DEFAULTS, _Nodes
from .retries import Redis


def connect(*nodes: str, **options: Any) -> Redis:
    """Returns a client with idempotent retries for the nodes at these addresses (`host:port`). `options` are those of `redis.asyncio.Redis`."""
    known = _Nodes(nodes)
    host, port = known.current()
    db = Redis(host=host, port=port, **_DEFAULTS | options)
    base: Any = db.connection_pool.connection_class

    class Connection(base):  # type: ignore[misc]
        async def _connect(self) -> None:
            self.host, self.port = known.current()
            try:
                await super()._connect()
            except OSError as error:
                known.report(self, error)
                raise

        async def read_response(self, *args: Any, **options: Any) -> Any:
            try:
                return await super().read_response(*args, **options)
            except Exception as error:
                known.report(self, error)
                raise

    db.connection_pool.connection_class = Connection
    return db
