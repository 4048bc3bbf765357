"""Wall clocks that a test shifts, one for each process. The host's clock and the monotonic clocks are not affected.

    with ClockCluster(tmp_path) as cluster:
        cluster.start(3)
        cluster.node(2).clock.shift(DAY)    # at once, also while the node runs or is down
        shift(cluster.nodes, 0)             # all are right again

Another process, such as a subcommand, gets `env=os.environ | WallClock(path, DAY).environment`.
"""

import platform
import struct
import subprocess
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from support.cluster import Cluster, Node

HOUR = 3600
DAY = 24 * HOUR
YEAR = 365 * DAY
SOURCE = Path(__file__).with_name("shift_clock.c")


def library(directory: Path) -> Path:
    """Compiles the library that shifts a clock, once for each directory."""
    if platform.machine() != "x86_64":
        pytest.skip("shifting the clock of a process needs x86-64")
    path = directory / "shift_clock.so"
    if not path.exists():
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", path, SOURCE, "-ldl"], check=True, timeout=120)
    return path


class WallClock:
    """The wall clock of the processes that are started with `environment`. Its offset is stored in the file `path`."""

    def __init__(self, path: Path, seconds: float = 0) -> None:
        self.path = path
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        self.shift(seconds)
        self.environment = {"LD_PRELOAD": str(library(path.parent)), "CLOCK_SHIFT_FILE": str(path)}

    def shift(self, seconds: float) -> None:
        """Sets the clock to the true time plus `seconds`."""
        # In place, because running processes have mapped the file.
        with self.path.open("r+b") as file:
            file.write(struct.pack("q", round(seconds * 1e9)))


def attach_clock(node: Node, seconds: float = 0) -> WallClock:
    """Gives any node a clock of its own from its next start. `clock-step-max` gets its default, unlike in other tests."""
    clock = WallClock(node.folder.with_suffix(".clock"), seconds)
    # None removes a variable.
    environment: dict[str, Any] = node.environment
    environment |= clock.environment | {"QUORATE_CLOCK_STEP_MAX": None}
    return clock


class ClockNode(Node):
    """A node with a clock of its own, which is right at first."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.clock = attach_clock(self)

    def restart_with_clock(self, seconds: float) -> None:
        """Stops the node, and starts it with a clock that is `seconds` ahead."""
        self.terminate()
        self.clock.shift(seconds)
        self.restart()


class ClockCluster(Cluster):
    """A cluster of `ClockNode`s."""

    node_class = ClockNode


def shift(nodes: Iterable[ClockNode], seconds: float) -> None:
    """Sets the clocks of all `nodes` to the true time plus `seconds`."""
    for node in nodes:
        node.clock.shift(seconds)


def log_ahead(node: Node, key: str = "clock-probe") -> float:
    """The seconds by which the time of the log of `key` is ahead of the true time. Writes `key`."""
    with node.connect() as connection:
        connection.call("MULTI")
        connection.call("SET", key, 1)
        connection.call("TIME")
        _, (seconds, microseconds) = connection.call("EXEC")
    return int(seconds) + int(microseconds) / 1e6 - time.time()
