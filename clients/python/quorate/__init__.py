"""The Python client of Quorate, on top of redis-py. `quorate.asyncio` has the same classes for asyncio.

    db = quorate.connect("10.0.0.1:6379", "10.0.0.2:6379", "10.0.0.3:6379")
    quorate.Queue(db, "mail").add({"to": "ann"})

Durations are in seconds.
"""

from .cache import cached
from .connection import connect
from .errors import EntriesLost, JobFailed, JobNotFound, LockLost, PermanentError, QuorateError, RetryAfter, TimeLimitExceeded
from .jobs import Call, JobInfo, NewJob, Step
from .lock import Lock
from .queue import JobHandle, Queue, Task
from .rate_limiter import Decision, RateLimiter
from .retries import Redis
from .serializers import JSON, Serializer
from .subscriber import Batch, Subscriber
from .worker import Job, Worker

__all__ = [
    "JSON", "Batch", "Call", "Decision", "EntriesLost", "Job", "JobFailed", "JobHandle", "JobInfo", "JobNotFound", "Lock", "LockLost", "NewJob",
    "PermanentError", "Queue", "QuorateError", "RateLimiter", "Redis", "RetryAfter", "Serializer", "Step", "Subscriber", "Task", "TimeLimitExceeded",
    "Worker", "cached", "connect",
]
