"""What the core needs from threads or from asyncio."""

import math
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol, TypeVar

T = TypeVar("T")
Steps = Coroutine[Any, Any, T]
Cancel = Callable[[], object]


class Event(Protocol):
    def set(self) -> None: ...

    def clear(self) -> None: ...

    def is_set(self) -> bool: ...

    async def wait(self, timeout: float = math.inf) -> bool:
        """Returns whether the event is set."""


class Runtime(Protocol):
    can_cancel: bool

    def check_client(self, db: object) -> None:
        """Raises TypeError for a client of the other layer."""

    def check_function(self, function: object) -> None:
        """Raises TypeError for a function that `call` is certain to refuse."""

    def drive(self, steps: Steps[Any]) -> Any:
        """Converts a coroutine to what a method of redis-py returns: its result, or an awaitable."""

    async def resolve(self, returned: Any) -> Any:
        """The reverse of `drive`."""

    def observe(self, method: Callable[[], Any], on_error: Callable[[Exception], None]) -> Any:
        """Calls a method of redis-py, and passes its exception to `on_error` before raising it. It is cheaper than `drive`."""

    async def request(self, returned: Any) -> Any:
        """Like `resolve`, and raises a cancellation that redis-py has swallowed."""

    async def call(self, function: Callable[..., Any], *args: Any) -> Any:
        """Calls a function of the application. An awaitable result is awaited or refused."""

    async def sleep(self, seconds: float) -> None: ...

    def event(self) -> Event: ...

    def mutex(self) -> Any: ...

    async def acquire(self, mutex: Any, timeout: float) -> bool: ...

    def spawn(self, name: str, steps: Steps[object], on_exit: Callable[[], object] = ..., *, grace: float = 0) -> Cancel:
        """Runs a coroutine in the background. `on_exit` is called even if it is cancelled before its first step.

        An event loop that ends gives it `grace` seconds to finish.
        """

    def isolate(self, steps: Steps[T]) -> tuple[Awaitable[T], Cancel]:
        """Makes a coroutine cancellable apart from the caller, which must await it."""

    def is_cancelled(self) -> bool:
        """Whether the caller has been cancelled."""

    def scope(self) -> object:
        """Callers can share events if they have the same scope."""

    def main(self, steps: Steps[None]) -> None:
        """Runs a coroutine as the program of a process."""

    async def read(self, socket: Any, count: int) -> bytes: ...

    async def write(self, socket: Any, data: bytes) -> None: ...

    def interrupter(self, connection: Any, socket: Any) -> Cancel:
        """A function with which any thread can break a new connection of redis-py. `socket` is the result of its `_connect`."""

    def forget_connections(self, db: Any) -> None:
        """In a forked child, drops the connections of a client without disturbing the parent."""
