// The errors of this package. Errors of the connection and of commands are those of ioredis.
"use strict";

/** The base class of the errors of this package. */
class QuorateError extends Error {
    /** @param {string} [message] @param {{ cause?: unknown }} [options] */
    constructor(message, options) {
        super(message, options);
        this.name = new.target.name;
    }
}

/** A wait has reached its timeout. */
class TimeoutError extends QuorateError {}

/** A handler has run longer than its time limit. The attempt has failed. */
class TimeLimitExceeded extends QuorateError {}

/** The lock has expired or was deleted while this client held it. */
class LockLost extends QuorateError {}

/** The queue has no job with this ID. The job may have been cancelled, or its result may have expired. */
class JobNotFound extends QuorateError {}

/** The job is a dead-letter job, or the saga has been compensated. */
class JobFailed extends QuorateError {
    /** @param {string} id @param {string} reason */
    constructor(id, reason) {
        super(`job ${id} has failed: ${reason}`);
        this.id = id;
        this.reason = reason;
    }
}

/** Entries were removed from the stream before the subscriber read them. `Subscriber.seek` accepts the gap. */
class EntriesLost extends QuorateError {}

/** A handler throws this if its job can never succeed. The job is not retried. */
class PermanentError extends QuorateError {}

/** A handler throws this to retry its job after `delay` instead of the queue's backoff. The attempt counts. */
class RetryAfter extends QuorateError {
    /** @param {number} delay @param {string} [reason] */
    constructor(delay, reason) {
        super(reason);
        this.delay = delay;
    }
}

exports.QuorateError = QuorateError;
exports.TimeoutError = TimeoutError;
exports.TimeLimitExceeded = TimeLimitExceeded;
exports.LockLost = LockLost;
exports.JobNotFound = JobNotFound;
exports.JobFailed = JobFailed;
exports.EntriesLost = EntriesLost;
exports.PermanentError = PermanentError;
exports.RetryAfter = RetryAfter;
