"""Jobs and sagas as the application describes them and as the server reports them."""

from __future__ import annotations

import dataclasses
from typing import Any, Literal, TypedDict

from ._core.protocol import Line, as_dict, ms, options, text
from .errors import JobFailed, JobNotFound
from .serializers import Serializer

State = Literal["waiting", "delayed", "taken", "dead", "stuck", "done", "undone", "paused"]


class Call:
    """A command that the database executes itself. Use it in place of the data of a job or of a saga step."""

    def __init__(self, *words: str | bytes | float) -> None:
        self.line = " ".join(_quoted(word if isinstance(word, bytes) else str(word).encode()) for word in words)


def _quoted(word: bytes) -> str:
    escaped = "".join(chr(byte) if 32 < byte < 127 and byte not in b"\"'\\" else f"\\x{byte:02x}" for byte in word)
    return escaped if word and len(escaped) == len(word) else f'"{escaped}"'


def _ms(seconds: float | None) -> int | None:
    return None if seconds is None else ms(seconds)


def _payload(data: Any, serializer: Serializer) -> Line:
    return [data.line, "CALL"] if isinstance(data, Call) else [serializer.dumps(data)]


class JobOptions(TypedDict, total=False):
    """The options of `Queue.add`. `NewJob` describes them."""

    id: str | None
    replace: bool
    group: str | None
    priority: int | None
    delay: float | None
    within: float | None
    every: float | None
    cron: str | None
    timezone: str | None
    after: list[str]
    task: str | None
    tries: int | None
    backoff: float | None


@dataclasses.dataclass(frozen=True)
class NewJob:
    """A job to add. Its fields after `data` are the options of QADD, with durations in seconds."""

    data: Any
    _: dataclasses.KW_ONLY
    id: str | None = None
    """Nothing is added while a job with this ID is waiting, unless `replace` is set."""
    replace: bool = False
    group: str | None = None
    priority: int | None = None
    """The job is ordered as if it had been due this many seconds earlier."""
    delay: float | None = None
    within: float | None = None
    """The job becomes a dead-letter job unless it is done this long after it was due."""
    every: float | None = None
    cron: str | None = None
    timezone: str | None = None
    after: list[str] = dataclasses.field(default_factory=list)
    """The IDs of the jobs that must complete first."""
    task: str | None = None
    """The name of the task that handles the job."""
    tries: int | None = None
    """This and `backoff` override the settings of the queue."""
    backoff: float | None = None

    def line(self, queue: str, serializer: Serializer) -> Line:
        if isinstance(self.after, str | bytes):
            raise TypeError("after must be a list of job IDs")
        return [
            *("QADD", queue, *_payload(self.data, serializer)),
            *options(ID=self.id, GROUP=self.group, PRIORITY=self.priority, WITHIN=_ms(self.within)),
            *options(EVERY=_ms(self.every), CRON=self.cron, TZ=self.timezone, DELAY=_ms(self.delay and max(self.delay, 0))),
            *options(TASK=self.task, TRIES=self.tries, BACKOFF=_ms(self.backoff)),
            *(word for job_id in self.after for word in ("AFTER", job_id)),
            *(["REPLACE"] if self.replace else []),
        ]


@dataclasses.dataclass(frozen=True)
class Step:
    """A step of a saga. `undo` is the data of its compensation. Workers of `undo_group` run that, by default those of `group`."""

    data: Any
    _: dataclasses.KW_ONLY
    group: str | None = None
    within: float | None = None
    undo: Any = None
    undo_group: str | None = None

    def words(self, serializer: Serializer) -> Line:
        words = ["STEP", *_payload(self.data, serializer), *options(GROUP=self.group, WITHIN=_ms(self.within))]
        if self.undo is not None:
            words += ["UNDO", *_payload(self.undo, serializer), *options(GROUP=self.undo_group or self.group)]
        return words


class Settings(TypedDict, total=False):
    """The settings of QSET. A rate is a number of jobs and a period in seconds, or None for no limit."""

    tries: int
    backoff: float
    limit: int
    group_limit: int
    max_length: int
    keep: int
    retain: float
    rate: tuple[int, float] | None
    group_rate: tuple[int, float] | None


def settings_line(queue: str, settings: Settings) -> Line:
    if unknown := settings.keys() - Settings.__annotations__.keys():
        raise TypeError(f"unknown settings: {', '.join(sorted(unknown))}")
    get: Any = settings.get
    line = ["QSET", queue, *options(TRIES=get("tries"), LIMIT=get("limit"), GROUPLIMIT=get("group_limit"), MAXLEN=get("max_length"), KEEP=get("keep"))]
    line += options(BACKOFF=_ms(get("backoff")), RETAIN=_ms(get("retain")))
    for option, name in (("RATE", "rate"), ("GROUPRATE", "group_rate")):
        if name in settings:
            count, period = get(name) or (0, 0)
            line += [option, count, ms(period)]
    return line


class JobInfo:
    """A job as QINFO reports it. `due` is a Unix time."""

    def __init__(self, reply: Any, serializer: Serializer) -> None:
        self._fields, self._serializer = as_dict(reply), serializer
        fields = self._fields
        self.id, self.state, self.reason = text(fields["id"]), text(fields["state"]), text(fields["reason"])
        self.group, self.schedule, self.step = text(fields["group"]), text(fields["schedule"]), text(fields["step"])
        self.payload: bytes = fields["job"]
        self.attempts: int = fields["tries"]
        self.due: float = fields["due-ms"] / 1000
        # Before cluster version 8, these are empty.
        self.uid, self.task, self.trace = (text(fields.get(name) or "") for name in ("uid", "task", "trace"))
        self.max_attempts: int | None = fields.get("max-tries")
        self.inputs = [text(uid) for uid in fields.get("inputs") or ()]
        """The UIDs of the job's dependencies."""

    @property
    def data(self) -> Any:
        """The deserialized payload. A `Call` has only a `payload`."""
        return self._serializer.loads(self.payload)

    @property
    def result(self) -> Any:
        return None if (data := self._fields.get("result")) is None else self._serializer.loads(data)

    @property
    def progress(self) -> Any:
        return self._serializer.loads(data) if (data := self._fields.get("progress")) else None

    def __repr__(self) -> str:
        return f"<JobInfo {self.id} {self.state}>"


def is_done(job_id: str, job: JobInfo | None) -> bool:
    """Whether a job, or a run of a recurring job, has completed. Raises an error if it never will."""
    if job is None:
        raise JobNotFound(f"the queue has no job {job_id}")
    if job.state in ("dead", "undone"):
        raise JobFailed(job_id, job.reason)
    return job.state == "done" or bool(job.schedule) and job._fields.get("result") is not None
