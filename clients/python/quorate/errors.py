"""The exceptions of this package. Errors of the connection and of commands are those of redis-py. A timeout raises the built-in TimeoutError."""


class QuorateError(Exception):
    """The base class of the exceptions of this package."""


class LockLost(QuorateError):
    """The lock has expired or was deleted while this client held it."""


class JobNotFound(QuorateError):
    """The queue has no job with this ID. The job may have been cancelled, or its result may have expired."""


class JobFailed(QuorateError):
    """The job is a dead-letter job, or the saga has been compensated."""

    def __init__(self, job_id: str, reason: str) -> None:
        super().__init__(job_id, reason)
        self.id, self.reason = job_id, reason

    def __str__(self) -> str:
        return f"job {self.id} has failed: {self.reason}"


class EntriesLost(QuorateError):
    """Entries were removed from the stream before the subscriber read them. `Subscriber.seek` accepts the gap."""


class PermanentError(QuorateError):
    """A handler raises this if its job can never succeed. The job is not retried."""


class RetryAfter(QuorateError):
    """A handler raises this to retry its job after `seconds` instead of the queue's backoff. The attempt counts."""

    def __init__(self, seconds: float, reason: str = "") -> None:
        super().__init__(seconds, reason)
        self.seconds, self.reason = seconds, reason

    def __str__(self) -> str:
        return self.reason


class TimeLimitExceeded(QuorateError):
    """The reason of an attempt whose handler has run for longer than its `time_limit`."""
