export { QuorateError };
export { TimeoutError };
export { TimeLimitExceeded };
export { LockLost };
export { JobNotFound };
export { JobFailed };
export { EntriesLost };
export { PermanentError };
export { RetryAfter };
/** The base class of the errors of this package. */
declare class QuorateError extends Error {
    /** @param {string} [message] @param {{ cause?: unknown }} [options] */
    constructor(message?: string, options?: {
        cause?: unknown;
    });
}
/** A wait has reached its timeout. */
declare class TimeoutError extends QuorateError {
}
/** A handler has run longer than its time limit. The attempt has failed. */
declare class TimeLimitExceeded extends QuorateError {
}
/** The lock has expired or was deleted while this client held it. */
declare class LockLost extends QuorateError {
}
/** The queue has no job with this ID. The job may have been cancelled, or its result may have expired. */
declare class JobNotFound extends QuorateError {
}
/** The job is a dead-letter job, or the saga has been compensated. */
declare class JobFailed extends QuorateError {
    id: string;
    reason: string;
    /** @param {string} id @param {string} reason */
    constructor(id: string, reason: string);
}
/** Entries were removed from the stream before the subscriber read them. `Subscriber.seek` accepts the gap. */
declare class EntriesLost extends QuorateError {
}
/** A handler throws this if its job can never succeed. The job is not retried. */
declare class PermanentError extends QuorateError {
}
/** A handler throws this to retry its job after `delay` instead of the queue's backoff. The attempt counts. */
declare class RetryAfter extends QuorateError {
    delay: number;
    /** @param {number} delay @param {string} [reason] */
    constructor(delay: number, reason?: string);
}
