"""State that a forked child must not share with its parent."""

import os
import threading
from collections.abc import Callable
from typing import Any, Generic, TypeVar

T = TypeVar("T")


def on_fork(**hooks: Callable[[], object]) -> None:
    """`os.register_at_fork`, on the systems that have it."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(**hooks)


class PerProcess(Generic[T]):
    """A global variable that each process creates for itself."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        # By process ID, because a server that forks in C need not run Python's fork handlers.
        self._values: dict[int, T] = {}
        # A child can get the ID of an ancestor that has ended.
        on_fork(after_in_child=lambda: self._values.pop(os.getpid(), None))

    def get(self) -> T:
        pid = os.getpid()
        return self._values[pid] if pid in self._values else self._values.setdefault(pid, self._create())


def replace_locks(db: Any, *other_kinds: Callable[[], object]) -> None:
    """Replaces the locks of a redis-py client. Their holders do not exist in a child."""
    kinds = {type(make()): make for make in (threading.Lock, threading.RLock, *other_kinds)}
    pool = getattr(db, "connection_pool", None)
    for owner in (db, pool, getattr(db, "_event_dispatcher", None), getattr(pool, "_event_dispatcher", None)):
        for name, value in list(getattr(owner, "__dict__", {}).items()):
            if make := kinds.get(type(value)):
                setattr(owner, name, make())
