"""The runtime of the asyncio classes."""

import asyncio
import contextlib
import inspect
import math
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import redis.asyncio

from .._core.runtime import Cancel, Runtime, Steps
from .._process.fork import replace_locks

T = TypeVar("T")

# An event loop has only weak references to its tasks.
_tasks: set[asyncio.Task[object]] = set()
# The connections of a parent process. Their finalizers would remove them from the selector, which the parent shares.
_inherited: list[object] = []


def _cancellations() -> int:
    return task.cancelling() if (task := asyncio.current_task()) else 0


class _Event:
    def __init__(self) -> None:
        self._event = asyncio.Event()
        self.set, self.clear, self.is_set = self._event.set, self._event.clear, self._event.is_set

    async def wait(self, timeout: float = math.inf) -> bool:
        if timeout == math.inf:
            return await self._event.wait()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._event.wait()
        return self.is_set()


class _Task(asyncio.Task[object]):
    grace: float = 0

    def cancel(self, msg: Any = None) -> bool:
        # asyncio.run cancels the remaining tasks while its loop is stopped, and then waits for them.
        if not self.grace or self.done() or self.get_loop().is_running():
            return super().cancel(msg)
        self.get_loop().call_later(self.grace, super().cancel, msg)
        return True


class _Asyncio:
    can_cancel = True

    def check_client(self, db: object) -> None:
        if isinstance(db, redis.Redis | redis.RedisCluster):
            raise TypeError("the classes of quorate.asyncio need an asyncio client, such as that of quorate.asyncio.connect")

    def check_function(self, function: object) -> None:
        pass

    def drive(self, steps: Steps[Any]) -> Any:
        return steps

    async def resolve(self, returned: Any) -> Any:
        return await returned

    async def observe(self, method: Callable[[], Any], on_error: Callable[[Exception], None]) -> Any:
        try:
            return await method()
        except Exception as error:
            on_error(error)
            raise

    async def request(self, returned: Any) -> Any:
        # redis-py sends through asyncio.wait_for. In Python 3.11, that drops a cancellation which arrives as the write completes.
        before = _cancellations()
        result = await returned
        if _cancellations() > before:
            raise asyncio.CancelledError
        return result

    async def call(self, function: Callable[..., Any], *args: Any) -> Any:
        result = function(*args)
        if inspect.isawaitable(result):
            result = await result
        while inspect.iscoroutine(result):
            result = await result
        return result

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def event(self) -> _Event:
        return _Event()

    def mutex(self) -> Any:
        return asyncio.Lock()

    async def acquire(self, mutex: Any, timeout: float) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                return bool(await mutex.acquire())
        return False

    def spawn(self, name: str, steps: Steps[object], on_exit: Callable[[], object] = lambda: None, *, grace: float = 0) -> Cancel:
        # An eager task factory would run the first step at once, while the caller may hold a lock.
        task = _Task(steps, loop=asyncio.get_running_loop(), name=f"quorate-{name}")
        task.grace = grace
        _tasks.add(task)
        task.add_done_callback(_tasks.discard)
        task.add_done_callback(lambda _: on_exit())
        return task.cancel

    def isolate(self, steps: Steps[T]) -> tuple[Awaitable[T], Cancel]:
        task = asyncio.create_task(steps)
        # The detour lets the task take its first step, so that it can catch the cancellation.
        return task, lambda: task.get_loop().call_soon(task.cancel)

    def is_cancelled(self) -> bool:
        return _cancellations() > 0

    def scope(self) -> object:
        return asyncio.get_running_loop()

    def main(self, steps: Steps[None]) -> None:
        asyncio.run(steps)

    async def read(self, socket: Any, count: int) -> bytes:
        socket.setblocking(False)
        return await asyncio.get_running_loop().sock_recv(socket, count)

    async def write(self, socket: Any, data: bytes) -> None:
        socket.setblocking(False)
        await asyncio.get_running_loop().sock_sendall(socket, data)

    def interrupter(self, connection: Any, socket: Any) -> Cancel:
        loop, transport = asyncio.get_running_loop(), connection._writer.transport
        return lambda: loop.call_soon_threadsafe(lambda: transport.is_closing() or transport.abort())

    def forget_connections(self, db: Any) -> None:
        replace_locks(db, asyncio.Lock, asyncio.Condition)
        pool = db.connection_pool
        _inherited.extend((*pool._available_connections, *pool._in_use_connections))
        pool._available_connections, pool._in_use_connections, db.connection = [], set(), None


ASYNCIO: Runtime = _Asyncio()
