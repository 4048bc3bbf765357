"""redis-py with idempotent retries.

    import quorate, redis
    from redis.retry import Retry
    from redis.backoff import ExponentialBackoff

    db = quorate.Redis(port=7001, retry=Retry(ExponentialBackoff(), 10))
    db.incr("hits")  # executed once, however often redis-py sends it

Each write and each script gets a number in a ONCE session, and keeps it when redis-py retries. This includes the writes of a
pipeline. A transaction gets one number. Threads may share a client, and a forked child may use the client of its parent.

The following are sent unchanged, so redis-py's own retries may execute them twice:

- MIGRATE, PUBLISH, FT.DROPINDEX and administrative commands such as ACL, CONFIG and FUNCTION;
- transactions that follow WATCH, or that contain anything but reads, writes, scripts and PUBLISH;
- pipelines that change the state of their connection, for example with SELECT or AUTH.

If the server has forgotten a session, or the session belongs to another user, the client opens a new one and sends the command
again. The caller gets the error in two cases: an earlier attempt may have been executed, or a later write of the same pipeline has
been executed.

If a reply was lost and the last retry fails with CLUSTERDOWN, NOREPLICAS, MISCONF, OOM or OVERLOADED, the caller gets UNKNOWN, because
an earlier attempt may have been executed. If it gets another error or a blocking timeout, the client first uses up the number, so that a
stalled node cannot execute an earlier attempt afterwards. If that fails, the caller gets UNKNOWN.

A blocking command may wait for longer than the socket timeout, as long as its node answers PING on another connection.
"""

import functools
from typing import Any

import redis

from ._core.retries import NumberedClient, NumberedPipeline
from ._runtime import THREADS, run


class Redis(NumberedClient, redis.Redis):
    """A redis-py client whose retries are idempotent. The module docstring lists the exceptions."""

    _runtime = THREADS

    def execute_command(self, *args: Any, **options: Any) -> Any:
        return run(self._number_command(super().execute_command, args, options))

    def pipeline(self, transaction: Any = True, shard_hint: Any = None) -> Any:
        return _pipeline_class()(self, transaction, shard_hint)


@functools.cache
def _pipeline_class() -> type:
    """Defined on first use, so that importing this module requires only redis-py's client class."""

    class Pipeline(NumberedPipeline, redis.client.Pipeline):
        def execute(self, raise_on_error: bool = True) -> list[Any]:
            return run(self._number_commands(super().execute, raise_on_error))

    return Pipeline
