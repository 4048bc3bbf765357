"""A distributed lock that renews itself and has a fencing token."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator
from typing import Any

import redis

from ._protocol import Deadline, Line, block_ms, is_stale_token, log, ms
from .errors import LockLost


class _LockState:
    """What the synchronous and the asyncio lock have in common."""

    def __init__(self, name: str, ttl: float, timeout: float | None) -> None:
        self.name, self._ttl, self._timeout = name, ttl, timeout
        self._token: int | None = None
        # The time until which the server certainly keeps the lock, by this host's clock.
        self._valid_until = 0.0

    @property
    def token(self) -> int:
        """The fencing token. It is greater than that of every earlier holder."""
        if self._token is None:
            raise RuntimeError(f"the lock {self.name} is not acquired")
        return self._token

    @property
    def is_held(self) -> bool:
        """False if the lock is lost, or could not be renewed in time. Use it to stop early. Only the token protects writes."""
        return self._token is not None and time.monotonic() < self._valid_until

    def _lock_line(self, db: Any, deadline: Deadline) -> Line:
        if self._token is not None:
            raise RuntimeError(f"the lock {self.name} is already acquired: each thread or task needs its own Lock")
        return ["LOCK", self.name, ms(self._ttl), *(["BLOCK", block_ms(db, left)] if (left := deadline.left()) else [])]

    def _is_old(self) -> bool:
        """Whether a new lock needs a renewal at once. After a long wait, the client cannot tell when the server granted it."""
        return self._valid_until - time.monotonic() < self._ttl * 2 / 3

    def _renewal_failed(self, error: redis.RedisError) -> bool:
        """Returns whether another attempt can succeed."""
        log.warning("could not renew the lock %s: %s", self.name, error)
        if is_stale_token(error):
            self._valid_until = 0.0
        return not is_stale_token(error)

    @contextlib.contextmanager
    def _detecting_loss(self) -> Iterator[None]:
        try:
            yield
        except redis.ResponseError as error:
            if not is_stale_token(error):
                raise
            self._valid_until = 0.0
            raise LockLost(f"the lock {self.name} has expired or was deleted") from error


class Lock(_LockState):
    """A lock that expires `ttl` seconds after its holder has stopped renewing it.

    `with Lock(db, name) as lock` waits for up to `timeout` seconds, and then raises TimeoutError. The end of the block raises LockLost if
    the lock was lost in the meantime. The lock is not reentrant.
    """

    def __init__(self, db: redis.Redis, name: str, *, ttl: float = 30, timeout: float | None = None) -> None:
        super().__init__(name, ttl, timeout)
        self._db = db
        self._released = threading.Event()

    def acquire(self, timeout: float | None = None) -> bool:
        """Waits for the lock and starts to renew it. Returns False after `timeout` seconds. With 0 it tries once."""
        deadline = Deadline(timeout)
        while True:
            self._valid_until = time.monotonic() + self._ttl
            token = self._db.execute_command(*self._lock_line(self._db, deadline))
            if token is not None and (not self._is_old() or self._renew(token)):
                break
            if not deadline.left():
                return False
        self._token, self._released = token, threading.Event()
        threading.Thread(target=self._keep, args=(token, self._released), name=f"quorate-lock-{self.name}", daemon=True).start()
        return True

    def release(self) -> None:
        """Releases the lock. Raises LockLost if it was lost."""
        token, self._token = self.token, None
        self._released.set()
        with self._detecting_loss():
            self._db.execute_command("RELEASE", self.name, token)

    @contextlib.contextmanager
    def transaction(self) -> Iterator[redis.client.Pipeline]:
        """A transaction that runs at the end of the block if the lock is still held. Otherwise it changes nothing and raises LockLost."""
        with self._db.pipeline() as transaction:
            yield transaction
            transaction.execute_command("EXTEND", self.name, self.token, 0)
            with self._detecting_loss():
                transaction.execute()

    def __enter__(self) -> Lock:
        if not self.acquire(self._timeout):
            raise TimeoutError(f"another client holds the lock {self.name}")
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # A failed release must not hide the exception of the block.
        with contextlib.suppress(*([LockLost, redis.RedisError] if kind else [])):
            self.release()

    def _renew(self, token: int) -> bool:
        """Returns False if the lock is lost."""
        sent = time.monotonic()
        try:
            self._db.execute_command("EXTEND", self.name, token, ms(self._ttl))
        except redis.RedisError as error:
            # A renewal can cross the release.
            return self._renewal_failed(error) if self._token == token else not is_stale_token(error)
        self._valid_until = sent + self._ttl
        return True

    def _keep(self, token: int, released: threading.Event) -> None:
        while not released.wait(self._ttl / 3) and self._renew(token):
            pass
