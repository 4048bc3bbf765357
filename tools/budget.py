"""The summary of a test run: the CPU time of its phases and tests, beside those of a recorded run. No figure here fails a run."""

import json
import os
from collections import defaultdict
from dataclasses import asdict, dataclass, field
from pathlib import Path

TESTS_SHOWN = 20
# More than are shown, so that a test that moves into the list has a recorded share.
TESTS_RECORDED = 100
HEADER = f"{'CPU':>8} {'share':>7} {'recorded':>8} {'share':>7}"


@dataclass
class Costs:
    """CPU seconds by name. The total includes the names that are left out."""

    total: float = 0
    seconds: dict[str, float] = field(default_factory=dict)

    @staticmethod
    def of(seconds: dict[str, float]) -> "Costs":
        return Costs(round(sum(seconds.values()), 1), {name: round(value, 1) for name, value in seconds.items()})

    def largest(self, count: int) -> "Costs":
        return Costs(self.total, dict(sorted(self.seconds.items(), key=lambda entry: -entry[1])[:count]))

    def columns(self, seconds: float | None) -> str:
        if seconds is None or not self.total:
            return f"{'-':>8} {'-':>7}"
        return f"{seconds:6.0f} s {100 * seconds / self.total:5.1f} %"


def table(title: str, measured: Costs, recorded: Costs, total: str) -> str:
    rows = [(seconds, recorded.seconds.get(name), name) for name, seconds in measured.seconds.items()]
    rows.append((measured.total, recorded.total, total))
    return "\n".join([f"{HEADER}  {title}", *(f"{measured.columns(now)} {recorded.columns(then)}  {name}" for now, then, name in rows)])


def read_tests(log: Path) -> tuple[Costs, list[str]]:
    """The costs of all tests, and the names of the failed ones. tests/support/cpu_time.py and timed-test write the lines: TICKS STATUS NAME."""
    seconds: dict[str, float] = defaultdict(float)
    failed = []
    for line in log.read_text(encoding="utf-8").splitlines():
        ticks, status, name = line.split(" ", 2)
        seconds[name] += int(ticks) / os.sysconf("SC_CLK_TCK")
        if status != "0":
            failed.append(name)
    return Costs.of(seconds), failed


def report(phases: Costs, tests: Costs, record: Path | None) -> str:
    recorded = json.loads(record.read_text()) if record and record.exists() else {"phases": {}, "tests": {}}
    tables = [table("phase", phases, Costs(**recorded["phases"]), "all phases")]
    if tests.seconds:
        tables.append(table("test, with its nodes", tests.largest(TESTS_SHOWN), Costs(**recorded["tests"]), f"all {len(tests.seconds)} tests"))
    return "\n\n".join(tables)


def write_record(phases: Costs, tests: Costs, record: Path) -> None:
    record.write_text(json.dumps({"phases": asdict(phases), "tests": asdict(tests.largest(TESTS_RECORDED))}, indent=1) + "\n")
