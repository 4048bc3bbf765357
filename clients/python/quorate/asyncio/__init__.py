"""The asyncio client of Quorate, on top of `redis.asyncio`. Its classes work like those of `quorate`, and their methods are coroutines."""

from ..errors import EntriesLost, JobFailed, JobNotFound, LockLost, PermanentError, QuorateError, RetryAfter, TimeLimitExceeded
from ..jobs import Call, JobInfo, NewJob, Step
from ..rate_limiter import Decision
from ..serializers import JSON, Serializer
from .cache import cached
from .connection import connect
from .lock import Lock
from .queue import JobHandle, Queue, Task
from .rate_limiter import RateLimiter
from .retries import Redis
from .subscriber import Batch, Subscriber
from .worker import Job, Worker

__all__ = [
    "JSON", "Batch", "Call", "Decision", "EntriesLost", "Job", "JobFailed", "JobHandle", "JobInfo", "JobNotFound", "Lock", "LockLost", "NewJob",
    "PermanentError", "Queue", "QuorateError", "RateLimiter", "Redis", "RetryAfter", "Serializer", "Step", "Subscriber", "Task", "TimeLimitExceeded",
    "Worker", "cached", "connect",
]
