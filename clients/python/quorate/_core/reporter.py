"""Sends the starts, renewals, acknowledgements and releases of a worker in batches, and repeats each until the server has answered it.

The token of a claim makes all of them idempotent.
"""

import collections
import dataclasses
import math
import threading
import time
from collections.abc import Callable
from typing import Any

from .client import Client
from .handlers import RETURNED, BaseJob, Failure, Outcome, Success
from .protocol import BATCH_MAX, Line, as_dict, error_code, is_backpressure, is_stale_token, is_transport_error, log, ms, pauses

_BATCH_BYTES = 4 << 20
# The acknowledgements, and their forms for many jobs.
_BATCHED = {"QACK": "QMACK", "QCOMPLETE": "QMCOMPLETE"}


def acknowledgement(job: BaseJob, result: bytes | None) -> Line:
    return ["QACK", job.queue, job.token] if result is None else ["QCOMPLETE", job.queue, job.token, result]


@dataclasses.dataclass(slots=True)
class _Report:
    job: BaseJob
    line: Line
    on_reply: Callable[[bool], object]
    """Gets whether the claim was valid."""
    checks_pause: bool = False


class Reporter:
    def __init__(self, client: Client, queue: str, visibility_timeout: float) -> None:
        self._client, self._queue, self._visibility_ms = client, queue, ms(visibility_timeout)
        self._lock, self._woken, self._closed = threading.Lock(), client.runtime.event(), client.runtime.event()
        self._pending: collections.deque[_Report] = collections.deque()
        self._batched = dict(_BATCHED)
        self.sent_at = math.inf
        """The time of the request that is in flight."""
        self._may_check_pause = True
        self.is_paused = False
        """Whether the queue was paused at the last check."""

    def confirm(self, job: BaseJob, on_reply: Callable[[bool], object], *, starts: bool, checks_pause: bool) -> None:
        """Renews a claim. With `starts`, it counts the attempt unless that has happened. With `checks_pause`, `is_paused` is current in `on_reply`."""
        line: Line = ["EXTEND", job.queue, job.token, self._visibility_ms]
        if starts and job._uses_start:
            line = ["QSTART", job.queue, self._visibility_ms, job.token]
        self._add(_Report(job, line, on_reply, checks_pause))

    def finish(self, job: BaseJob, outcome: Outcome, on_reply: Callable[[bool], object]) -> None:
        self._add(_Report(job, acknowledgement(job, outcome.result) if isinstance(outcome, Success) else outcome.line(job), on_reply))

    def close(self) -> None:
        """Gives up the reports that have not been sent."""
        with self._lock:
            self._closed.set()
            dropped, self._pending = self._pending, collections.deque()
        self._woken.set()
        for report in dropped:
            report.on_reply(False)

    async def run(self) -> None:
        waits = pauses()
        while not self._closed.is_set():
            if not (reports := self._take()):
                await self._woken.wait()
                self._woken.clear()
            elif error := await self._send(reports):
                log.warning("could not report the jobs of %s, and will try again: %s", self._queue, error)
                await self._closed.wait(min(next(waits), self._visibility_ms / 10_000))
            else:
                waits = pauses()

    def _add(self, report: _Report) -> None:
        with self._lock:
            if not self._closed.is_set():
                self._pending.append(report)
                self._woken.set()
                return
        report.on_reply(False)

    def _take(self) -> list[_Report]:
        reports, size = list[_Report](), 0
        with self._lock:
            while self._pending and len(reports) < BATCH_MAX and size < _BATCH_BYTES:
                reports.append(report := self._pending.popleft())
                size += len(last) if isinstance(last := report.line[-1], bytes) else 0
        return reports

    def _merge(self, reports: list[_Report]) -> list[tuple[Line, list[_Report]]]:
        """The commands to send, each with its reports."""
        commands: dict[object, tuple[Line, list[_Report]]] = {}
        for at, report in enumerate(reports):
            name = report.line[0]
            # The words that the reports of one command have in common.
            head = report.line[:3] if name == "QSTART" else [self._batched[name], self._queue] if name in self._batched else []
            line, members = commands.setdefault(name if head else at, (list(head), []))
            line += report.line[len(head) :]
            members.append(report)
        return list(commands.values())

    async def _send(self, reports: list[_Report]) -> Exception | None:
        """Returns an error if reports have to be repeated after a pause."""
        commands, self.sent_at, error = self._merge(reports), time.monotonic(), None
        checks_pause = self._may_check_pause and any(report.checks_pause for report in reports)
        lines = [line for line, _ in commands] + ([["QINFO", self._queue]] if checks_pause else [])
        try:
            replies = await self._client.batch(lines)
        except BaseException:
            for report in reports:
                self._add(report)
            raise
        finally:
            self.sent_at = math.inf

        check_error = self._note_pause(replies.pop()) if checks_pause else None
        for (line, members), reply in zip(commands, replies):
            for at, report in enumerate(members):
                own_reply = reply[at] if isinstance(reply, list) else reply
                error = self._handle(report, line[0], check_error if check_error and report.checks_pause else own_reply) or error
        return error

    def _note_pause(self, reply: Any) -> Exception | None:
        """Takes the reply to QINFO. Returns an error if the check has to be repeated."""
        if not isinstance(reply, Exception):
            self.is_paused = bool(as_dict(reply or []).get("paused"))
            return None
        if is_transport_error(reply) or is_backpressure(reply):
            return reply
        # A user without QINFO can still run jobs.
        self.is_paused, self._may_check_pause = False, error_code(reply) != "NOPERM"
        return None

    def _handle(self, report: _Report, command: str, reply: Any) -> Exception | None:
        job, name = report.job, report.line[0]
        is_answered = not isinstance(reply, Exception) or is_stale_token(reply) or error_code(reply) == "WRONGTYPE"
        if is_answered and (reply == 1 or name not in _BATCHED):
            report.on_reply(reply == 1)
            return None
        pause = None
        if is_answered:
            log.info("job %s of %s is already acknowledged, or no longer claimed by this worker", job.id, job.queue)
            # After a missed deadline, this lets the next job with the same ID start.
            report.line = RETURNED.line(job)
        elif name == "QCOMPLETE" and error_code(reply) == "OOM":
            # A queue that has filled the memory could otherwise never shrink.
            log.error("the result of job %s of %s is dropped: %s", job.id, job.queue, reply)
            report.line = acknowledgement(job, None)
        elif is_transport_error(reply) or is_backpressure(reply):
            pause = reply
        elif command != name:
            # The cluster version or the user's permissions may allow only the command for one job.
            self._batched.pop(name, None)
        elif name in _BATCHED:
            log.warning("could not acknowledge job %s of %s: %s", job.id, job.queue, reply)
            report.line = Failure(str(reply)).line(job)
        else:
            log.warning("%s of job %s of %s has failed: %s", name, job.id, job.queue, reply)
            # A user without EXTEND can still run jobs within their visibility timeout.
            report.on_reply(name == "EXTEND")
            return None
        self._add(report)
        return pause
