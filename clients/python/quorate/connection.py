"""A client that knows several nodes, and moves to the next one when its node fails."""

from collections.abc import Sequence
from typing import Any
from urllib.parse import urlsplit

import redis

from ._protocol import is_unavailable
from .retries import Redis

# The timeout is above the server's `write-timeout`. Each blocked thread or task needs a connection, and redis-py allows only 100.
_DEFAULTS: dict[str, Any] = {"socket_timeout": 10, "socket_connect_timeout": 2, "max_connections": 1000}


class _Nodes:
    """The addresses of a cluster. All connections of a client share the choice of a node."""

    def __init__(self, nodes: Sequence[str]) -> None:
        self._addresses = [self._parse(node) for node in nodes]
        if not self._addresses:
            raise ValueError("connect needs the address of at least one node")
        self._at = 0

    @staticmethod
    def _parse(node: str) -> tuple[str, int]:
        parts = urlsplit(f"//{node}")
        if not parts.hostname or parts.path or "@" in node:
            raise ValueError("the address of a node has the form host:port")
        return parts.hostname, parts.port or 6379

    def current(self) -> tuple[str, int]:
        return self._addresses[self._at]

    def report(self, connection: Any, error: Exception) -> None:
        """Moves to the next node if the error shows that the connection's node is unavailable."""
        if isinstance(error, OSError) or is_unavailable(error):
            at = self._at
            if self._addresses[at] == (connection.host, connection.port):
                self._at = (at + 1) % len(self._addresses)
            connection.mark_for_reconnect()
        # A node that stops ends its blocked commands. This error makes redis-py send the command again.
        if str(error).startswith("UNBLOCKED force unblock"):
            raise redis.ConnectionError(str(error)) from error


def connect(*nodes: str, **options: Any) -> Redis:
    """Returns a client with idempotent retries for the nodes at these addresses (`host:port`). `options` are those of `redis.Redis`."""
    known = _Nodes(nodes)
    host, port = known.current()
    db = Redis(host=host, port=port, **_DEFAULTS | options)
    base: Any = db.connection_pool.connection_class

    class Connection(base):  # type: ignore[misc]
        def _connect(self) -> Any:
            self.host, self.port = known.current()
            try:
                return super()._connect()
            except OSError as error:
                known.report(self, error)
                raise

        def read_response(self, *args: Any, **options: Any) -> Any:
            try:
                return super().read_response(*args, **options)
            except Exception as error:
                known.report(self, error)
                raise

    db.connection_pool.connection_class = Connection
    return db
