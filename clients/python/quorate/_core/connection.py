"""Connections that follow their client from node to node. When one of them finds a node stalled, the whole process leaves that node."""

from __future__ import annotations

import contextlib
import functools
import inspect
import math
import time
import weakref
from collections.abc import Sequence
from typing import Any

import redis

from .._process.fork import PerProcess
from .nodes import Address, Nodes, parse_nodes
from .protocol import error_code, is_unavailable, text
from .runtime import Cancel, Runtime

# The timeout is above the server's `write-timeout`. Each blocked thread or task needs a connection, and redis-py allows only 100.
_DEFAULTS: dict[str, Any] = {"socket_timeout": 10, "socket_connect_timeout": 2, "max_connections": 1000}
# A node answers PING without a quorum, so a probe needs less patience than a write.
_PROBE_SECONDS = 2

_connections: PerProcess[weakref.WeakValueDictionary[int, NodeConnection]] = PerProcess(weakref.WeakValueDictionary)


def open_client(kind: Any, base: type, nodes: Sequence[str], discover: bool, options: dict[str, Any]) -> Any:
    """Creates a client of the class `kind`, which extends the class `base` of redis-py."""
    addresses, url_options = parse_nodes(nodes, inspect.signature(vars(base)["__init__"]).parameters)
    db = kind(host=addresses[0][0], port=addresses[0][1], **_DEFAULTS | options | url_options)
    pool = db.connection_pool
    pool.connection_class = type("Connection", (NodeConnection, pool.connection_class), {"nodes": Nodes(addresses, discover), "runtime": kind._runtime})
    return db


async def is_responsive(runtime: Runtime, pool: Any, node: Address | None) -> bool:
    """Sends PING on a new connection. A refusal counts as a response: a node that is full or draining still serves its other connections."""
    probe = pool.connection_class(**pool.connection_kwargs | {"socket_timeout": _PROBE_SECONDS, "socket_connect_timeout": _PROBE_SECONDS})
    probe.probed_node = node
    try:
        await runtime.resolve(probe.connect_check_health(check_health=False, retry_socket_connect=False))
        await runtime.resolve(probe.send_command("PING", check_health=False))
        await runtime.resolve(probe.read_response())
    except redis.TimeoutError:
        if node:
            _leave_stalled(node, math.inf)
        return False
    except redis.RedisError:
        pass
    finally:
        await runtime.resolve(probe.disconnect(nowait=True))
    return True


async def check_node(runtime: Runtime, db: Any) -> None:
    """Leaves the node of a client if it has stalled, without waiting for the socket timeout."""
    nodes: Nodes | None = getattr(db.connection_pool.connection_class, "nodes", None)
    if nodes and nodes.has_alternative():
        await is_responsive(runtime, db.connection_pool, nodes.current)


def _leave_stalled(node: Address, silence: float) -> None:
    """Breaks the connections to a node that would not tolerate this many seconds of silence. redis-py resends their commands."""
    for reference in _connections.get().valuerefs():
        connection = reference()
        if connection and connection.node == node and connection.nodes.has_alternative() and (connection.socket_timeout or math.inf) <= silence:
            connection.nodes.fail(node)
            # The socket or its event loop may be closed.
            with contextlib.suppress(OSError, RuntimeError):
                connection.interrupt()


class NodeConnection:
    """A mixin for a connection class of redis-py."""

    nodes: Nodes
    runtime: Runtime
    socket_timeout: float | None
    interrupt: Cancel
    node: Address = ("", 0)
    probed_node: Address | None = None
    _connect_callbacks: list[object]
    _opened_at = math.inf
    _is_established = False

    @property
    def _base(self) -> Any:
        return super()

    def connect(self) -> Any:
        """The pool calls this before each use. A Pub/Sub connection, which has a callback, would lose messages if it moved."""
        if self.nodes.has_left(self.node, self._opened_at) and not self._connect_callbacks:
            return self.runtime.drive(self._reconnect())
        return self._base.connect()

    def _connect(self) -> Any:
        return self.runtime.drive(self._open())

    def on_connect_check_health(self, check_health: bool = True) -> Any:
        return self.runtime.drive(self._handshake())

    def send_packed_command(self, command: Any, check_health: bool = True) -> Any:
        return self.runtime.drive(self._send(command, check_health))

    def read_response(self, *args: Any, **options: Any) -> Any:
        on_error = self._on_read_error if options.get("disconnect_on_error", True) else self._on_wait_error
        return self.runtime.observe(functools.partial(self._base.read_response, *args, **options), on_error)

    async def _reconnect(self) -> None:
        await self.runtime.resolve(self._base.disconnect(nowait=True))
        await self.runtime.resolve(self._base.connect())

    async def _open(self) -> Any:
        self.host, self.port = self.node = self.probed_node or self.nodes.current
        self._opened_at, self._is_established = time.monotonic(), False
        try:
            socket = await self.runtime.resolve(self._base._connect())
        except OSError as error:
            self._report(error)
            raise
        self.interrupt = self.runtime.interrupter(self, socket)
        _connections.get()[id(self)] = self
        return socket

    async def _handshake(self) -> None:
        try:
            # redis-py's asyncio handshake pipelines its commands. A health check between them would take their replies for its own.
            await self.runtime.resolve(self._base.on_connect_check_health(check_health=False))
            if self.nodes.should_discover(self.node) and not self.probed_node and not self.nodes.learn(self.node, await self._cluster_nodes()):
                raise redis.ResponseError("it is not a node of this cluster")
        except (redis.ResponseError, redis.AuthenticationError) as error:
            if self.node in self.nodes.given:
                raise
            self.nodes.fail(self.node)
            raise redis.ConnectionError(f"cannot use the discovered address {self.host}:{self.port}: {error}") from error
        self._is_established = True

    async def _cluster_nodes(self) -> str:
        try:
            try:
                return await self._ask("CLUSTER", "NODES")
            except redis.ResponseError as error:
                # With `announce-mode standalone`, a node lists its cluster only for this command.
                if error_code(error) != "ERR":
                    raise
            return await self._ask("QUORATE", "STATUS", "NODES")
        # The user may lack the permission, or authenticate later.
        except (redis.ResponseError, redis.AuthenticationError, redis.BusyLoadingError):
            return ""

    async def _ask(self, *line: str) -> str:
        await self.runtime.resolve(self._base.send_command(*line, check_health=False))
        try:
            return text(await self.runtime.resolve(self._base.read_response(disconnect_on_error=False)))
        except (redis.ResponseError, redis.AuthenticationError, redis.BusyLoadingError):
            raise
        except BaseException as error:
            self._report(error)
            await self.runtime.resolve(self._base.disconnect(nowait=True))
            raise

    async def _send(self, command: Any, check_health: bool) -> None:
        opened_at = self._opened_at
        try:
            await self.runtime.request(self._base.send_packed_command(command, check_health))
        except BaseException as error:
            # A failure to connect has been reported.
            if opened_at == self._opened_at:
                self._report(error)
            await self.runtime.resolve(self._base.disconnect(nowait=True))
            raise

    def _on_read_error(self, error: Exception) -> None:
        self._report(error)
        # A node that stops ends its blocked commands. This error makes redis-py send the command again.
        if error_code(error) == "UNBLOCKED" and is_unavailable(error):
            raise redis.ConnectionError(str(error)) from error

    def _on_wait_error(self, error: Exception) -> None:
        """A reader that keeps its connection after a timeout expects silence."""
        if not isinstance(error, redis.TimeoutError):
            self._on_read_error(error)

    def _report(self, error: BaseException) -> None:
        if self.probed_node or not (isinstance(error, OSError) or is_unavailable(error)):
            return
        if type(error) is redis.ConnectionError and self._is_established or str(error).startswith(("HELD", "OVERLOADED", "REGION")):
            self.nodes.rotate(self.node)
        else:
            self.nodes.fail(self.node)
        if isinstance(error, redis.TimeoutError):
            _leave_stalled(self.node, self.socket_timeout or 0)
        self._base.mark_for_reconnect()
