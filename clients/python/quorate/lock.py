"""A distributed lock that renews itself and has a fencing token."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import redis

from ._core.lock import BaseLock
from ._runtime import THREADS, blocking, run


class Lock(BaseLock[redis.Redis]):
    """A lock that expires `ttl` seconds after its holder has stopped renewing it.

    `with Lock(db, name) as lock` waits for up to `timeout` seconds, and then raises TimeoutError. The end of the block raises LockLost if
    the lock was lost in the meantime. The lock is not reentrant.
    """

    _runtime = THREADS

    acquire = blocking(BaseLock._acquire)
    release = blocking(BaseLock._release)

    @contextlib.contextmanager
    def transaction(self) -> Iterator[redis.client.Pipeline]:
        """A transaction that runs at the end of the block if the lock is still held. Otherwise it changes nothing and raises LockLost."""
        with self._record() as recording, recording.pipeline:
            yield recording.guard()
            run(self._commit(recording))

    def __enter__(self) -> Lock:
        self._check_entry(self.acquire(self._timeout))
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with self._exiting(kind):
            self.release()
