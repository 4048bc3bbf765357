"""Commits the transaction of a job together with its acknowledgement."""

import redis

from .client import Client, Transaction
from .handlers import RETURNED, BaseJob, Failure
from .protocol import Deadline, is_backpressure, is_stale_token, is_transport_error, log, pauses
from .reporter import acknowledgement
from .runtime import Event


async def commit(client: Client, job: BaseJob, result: bytes | None, transaction: Transaction, patience: float, stopping: Event) -> Failure | None:
    """Returns how to release the job, unless it has completed.

    The transaction is repeated through transport errors until the job is lost, and through backpressure for `patience` seconds.
    """
    # The acknowledgement makes a second execution fail.
    transaction.pipeline.quorate_is_idempotent = True
    line, waits, refused = acknowledgement(job, result), pauses(), None
    while not job.is_lost:
        try:
            # An acknowledgement that comes first frees a place for a follow-up job in the same queue.
            before = [["ATOMIC"], line] if await client.supports("ATOMIC") else [line]
            for reply in await transaction.execute(before, raise_on_error=False):
                if isinstance(reply, Exception):
                    log.error("job %s of %s has completed, but a command of its transaction has failed: %s", job.id, job.queue, reply)
            return None
        except Exception as error:
            if is_stale_token(error):
                log.info("job %s of %s is already acknowledged, or no longer claimed by this worker", job.id, job.queue)
                break
            # redis-py reports a broken connection after WATCH as WatchError.
            cause = error.__context__ if isinstance(error, redis.WatchError) else error
            if is_backpressure(cause):
                refused = refused or Deadline(None if job.attempts == job.max_attempts else patience)
                if stopping.is_set() or not refused.left():
                    return Failure.postponed(str(error))
            elif not is_transport_error(cause):
                return Failure.of(error)
            if not transaction.is_repeatable:
                return Failure.postponed(str(error))
            log.warning("could not commit job %s of %s, and will try again: %s", job.id, job.queue, error)
        await client.runtime.sleep(next(waits))
    return RETURNED
