"""A pytest plugin. It appends the CPU time of each test, its nodes and its other processes to $QUORATE_CPU_LOG: see tools/budget.py."""

import os
from collections.abc import Generator
from pathlib import Path

import pytest


def tree_ticks(pid: int) -> int:
    """The CPU time of a process and its descendants: those that run, and those that their parent has waited for."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        threads = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return 0
    own_and_waited_for = sum(map(int, fields[11:15]))
    return own_and_waited_for + sum(tree_ticks(child) for thread in threads for child in children(pid, thread))


def children(pid: int, thread: str) -> list[int]:
    try:
        return [int(child) for child in Path(f"/proc/{pid}/task/{thread}/children").read_bytes().split()]
    except OSError:
        return []


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """A shared fixture counts for the test during which it uses the CPU."""
    log = os.environ.get("QUORATE_CPU_LOG")
    if not log:
        return (yield)
    ticks_before, failures_before = tree_ticks(os.getpid()), item.session.testsfailed
    result = yield
    # A process that outlives its parent leaves the tree, so the sum can fall.
    ticks = max(0, tree_ticks(os.getpid()) - ticks_before)
    with open(log, "a", encoding="utf-8") as file:
        file.write(f"{ticks} {item.session.testsfailed - failures_before} {item.nodeid.partition('::')[0]}::{item.name}\n")
    return result
