"""Commits the transaction of a job together with its acknowledgement."""

import re

import redis

from .client import Client, Transaction
from .handlers import RETURNED, BaseJob, Failure
from .protocol import Deadline, error_code, is_backpressure, is_stale_token, is_transport_error, log, ms, name_of, pauses, text, words
from .reporter import acknowledgement
from .runtime import Event

# A script can return any error code. These causes of a discarded transaction are taken to be the server's own.
_SERVER_CAUSE = re.compile("because of: (OVERLOADED (the queue|too many writes)|OOM command|NOCLAIM|NOREPLICAS|MISCONF|CLUSTERDOWN|LOADING this) ")


async def commit(client: Client, job: BaseJob, result: bytes | None, transaction: Transaction, patience: float, stopping: Event) -> Failure | None:
    """Returns how to release the job, unless it has completed.

    The transaction is repeated through transport errors until the job is lost, and through backpressure for `patience` seconds.
    After WATCH it is sent only once, and a transport error returns the job, whose handler has to read again.
    """
    # The acknowledgement makes a second execution fail.
    transaction.pipeline.quorate_is_idempotent = True
    line, waits, refused, position = acknowledgement(job, result), pauses(), None, None
    while not job.is_lost:
        try:
            for reply in await transaction.execute(line, position, is_atomic=await client.supports("ATOMIC"), raise_on_error=False):
                if isinstance(reply, Exception):
                    log.error("job %s of %s has completed, but a command of its transaction has failed: %s", job.id, job.queue, reply)
            return None
        except Exception as error:
            if is_stale_token(error) or not transaction.is_repeatable:
                # The stale token can also be that of a lock in the transaction.
                [renewal] = await client.batch([["EXTEND", job.queue, job.token, ms(patience)]])
                if is_stale_token(renewal):
                    log.info("job %s of %s is already acknowledged, or no longer claimed by this worker", job.id, job.queue)
                    break
                # The release ends the claim, so a transaction that is still in flight takes effect before it or not at all.
                if _has_lost_watch(error) or is_transport_error(error) and not _is_script_error(error, transaction):
                    return Failure.postponed(str(error))
                if not (transaction.is_repeatable and is_transport_error(renewal)):
                    return Failure.of(error)
            elif _is_script_error(error, transaction) or not (is_backpressure(error) or is_transport_error(error)):
                return Failure.of(error)
            elif error_code(error) == "OVERLOADED" and position is None and (position := _last_follow_up(job, transaction)) is not None:
                continue
            elif is_backpressure(error):
                refused = refused or Deadline(patience if job.attempts < (job.max_attempts or 0) else None)
                if stopping.is_set() or not refused.left():
                    return Failure.postponed(str(error))
            log.warning("could not commit job %s of %s, and will try again: %s", job.id, job.queue, error)
        await client.runtime.sleep(next(waits))
    return RETURNED


def _has_lost_watch(error: Exception) -> bool:
    """redis-py raises WatchError both for a changed key and for a broken connection."""
    return isinstance(error, redis.WatchError) and "while watching" in str(error)


def _is_script_error(error: Exception, transaction: Transaction) -> bool:
    has_script = any(name_of(args).startswith(("eval", "fcall")) for args, _ in transaction.commands)
    return has_script and isinstance(error, redis.exceptions.ExecAbortError) and not _SERVER_CAUSE.search(str(error))


def _last_follow_up(job: BaseJob, transaction: Transaction) -> int | None:
    """The position of the last command that adds to the job's own queue. An acknowledgement before it frees a place."""
    lines = enumerate(words(args) for args, _ in transaction.commands)
    return max((at for at, line in lines if name_of(line) in ("qadd", "qsaga") and text(job.queue) in map(text, line[1:2])), default=None)
