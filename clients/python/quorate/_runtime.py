"""The runtime of the synchronous classes. Its coroutines block their thread, and never suspend."""

import functools
import inspect
import math
import socket as sockets
import threading
import time
from collections.abc import Awaitable, Callable
from typing import Any, ParamSpec, TypeVar

import redis

from ._core.runtime import Cancel, Runtime, Steps
from ._process.fork import replace_locks

P = ParamSpec("P")
T = TypeVar("T")


def run(steps: Steps[T]) -> T:
    """Runs a coroutine of the core in this thread."""
    try:
        steps.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    except RuntimeError as error:
        # Python wraps a StopIteration of the application when it passes through a coroutine.
        if isinstance(error.__cause__, StopIteration) and str(error).startswith("coroutine raised"):
            raise error.__cause__ from None
        raise
    raise RuntimeError("a coroutine of the synchronous client has suspended")


def blocking(operation: Callable[P, Steps[T]]) -> Callable[P, T]:
    """The synchronous form of an operation of the core."""

    @functools.wraps(operation)
    def method(*args: P.args, **options: P.kwargs) -> T:
        return run(operation(*args, **options))

    return method


def _refusal(what: object) -> TypeError:
    if inspect.iscoroutine(what):
        what.close()
    return TypeError(f"the synchronous classes cannot await {what!r}: use those of quorate.asyncio")


class _Event:
    def __init__(self) -> None:
        self._event = threading.Event()
        self.clear, self.is_set = self._event.clear, self._event.is_set

    def set(self) -> None:
        if not self.is_set():
            self._event.set()

    async def wait(self, timeout: float = math.inf) -> bool:
        return self._event.wait(None if timeout > threading.TIMEOUT_MAX else timeout)


class _Threads:
    can_cancel = False

    def check_client(self, db: object) -> None:
        if isinstance(db, redis.asyncio.Redis | redis.asyncio.RedisCluster):
            raise TypeError("an asyncio client needs the classes of quorate.asyncio")

    def check_function(self, function: object) -> None:
        if inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__):
            raise _refusal(function)

    def drive(self, steps: Steps[Any]) -> Any:
        return run(steps)

    async def resolve(self, returned: Any) -> Any:
        return returned

    def observe(self, method: Callable[[], Any], on_error: Callable[[Exception], None]) -> Any:
        try:
            return method()
        except Exception as error:
            on_error(error)
            raise

    async def request(self, returned: Any) -> Any:
        if inspect.isawaitable(returned):
            raise _refusal(returned)
        return returned

    async def call(self, function: Callable[..., Any], *args: Any) -> Any:
        return await self.request(function(*args))

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def event(self) -> _Event:
        return _Event()

    def mutex(self) -> Any:
        return threading.RLock()

    async def acquire(self, mutex: Any, timeout: float) -> bool:
        return bool(mutex.acquire(timeout=timeout))

    def spawn(self, name: str, steps: Steps[object], on_exit: Callable[[], object] = lambda: None, *, grace: float = 0) -> Cancel:
        def main() -> None:
            try:
                run(steps)
            finally:
                on_exit()

        threading.Thread(target=main, name=f"quorate-{name}", daemon=True).start()
        return lambda: None

    def isolate(self, steps: Steps[T]) -> tuple[Awaitable[T], Cancel]:
        return steps, lambda: None

    def is_cancelled(self) -> bool:
        return False

    def scope(self) -> object:
        return None

    def main(self, steps: Steps[None]) -> None:
        run(steps)

    async def read(self, socket: sockets.socket, count: int) -> bytes:
        return socket.recv(count)

    async def write(self, socket: sockets.socket, data: bytes) -> None:
        socket.sendall(data)

    def interrupter(self, connection: Any, socket: Any) -> Cancel:
        # The method of a TLS socket would also discard state that the reading thread uses.
        return lambda: sockets.socket.shutdown(socket, sockets.SHUT_RDWR)

    def forget_connections(self, db: Any) -> None:
        replace_locks(db)
        # The pool replaces its own connections. In a child, disconnect() closes the descriptor and leaves the parent's socket open.
        if connection := getattr(db, "connection", None):
            connection.disconnect()


THREADS: Runtime = _Threads()
