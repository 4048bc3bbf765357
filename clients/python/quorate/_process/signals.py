"""One handler of SIGTERM and SIGINT for all workers of a process. A forked child gets the previous handlers back."""

import contextlib
import dataclasses
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any

from .fork import on_fork

# A signal handler must not take the lock of an event, so listeners poll.
POLL_SECONDS = 0.05

_NUMBERS = (signal.SIGTERM, signal.SIGINT)


@dataclasses.dataclass(eq=False)
class Listener:
    is_in_main_thread: bool
    is_signalled: bool = False


_listeners: set[Listener] = set()
_previous: dict[int, Any] = {}
_forking = threading.local()


@contextlib.contextmanager
def listen() -> Iterator[Listener]:
    """Signals are caught while the main thread listens. The first one reaches all listeners, and a second one has its usual effect."""
    listener = Listener(threading.current_thread() is threading.main_thread())
    _listeners.add(listener)
    try:
        if listener.is_in_main_thread:
            _install(_notify)
        yield listener
    finally:
        _listeners.discard(listener)
        if listener.is_in_main_thread and not any(other.is_in_main_thread for other in list(_listeners)):
            _restore()


def ignore() -> None:
    """Ignores the signals in this process. Unlike with SIG_IGN, the processes that it starts can be terminated."""
    signal.set_wakeup_fd(-1)
    _install(_discard)
    _previous.update({signal.SIGTERM: signal.SIG_DFL, signal.SIGINT: signal.default_int_handler})


def _notify(*_: object) -> None:
    for listener in list(_listeners):
        listener.is_signalled = True
    _restore()


def _discard(*_: object) -> None:
    pass


def _install(handler: Callable[..., None]) -> None:
    for number in _NUMBERS:
        if (previous := signal.getsignal(number)) is not handler:
            _previous[number] = signal.SIG_DFL if previous is None else previous
            signal.signal(number, handler)


def _installed() -> list[int]:
    return [number for number in _NUMBERS if signal.getsignal(number) in (_notify, _discard)]


def _restore() -> None:
    for number in _installed():
        signal.signal(number, _previous[number])


def _block() -> None:
    """Defers the signals during a fork. The child would lose one that arrives before it has restored its handlers."""
    numbers = set(_installed())
    _forking.blocked = numbers - signal.pthread_sigmask(signal.SIG_BLOCK, numbers)


def _unblock() -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, vars(_forking).pop("blocked", ()))


def _reset_child() -> None:
    _listeners.clear()
    _restore()
    _unblock()


on_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset_child)
