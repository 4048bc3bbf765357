"""`quorate proxy` as a process."""

import json
import signal
import subprocess
import urllib.request
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Self

import pytest

from support.cluster import HTTP_OFFSET, Node, binary, eventually, free_ports
from support.endpoints import health


class Proxy(Node):
    def launch(self) -> Self:
        self.process = subprocess.Popen([binary(), "proxy", "--listen", f"{self.host}:{self.port}", *map(str, self.args)])
        eventually(lambda: health(self, "live") == 200, "the proxy runs")
        return self

    def page(self) -> Any:
        with urllib.request.urlopen(f"http://{self.host}:{self.port + HTTP_OFFSET}/status", timeout=10) as answer:
            return json.load(answer)

    def of_nodes(self, field: str) -> dict[int, Any]:
        return {node["id"]: node[field] for node in self.page()["nodes"]}

    def wait_fit(self, nodes: Iterable[Node]) -> Self:
        fit = lambda: {node["id"] for node in self.page()["nodes"] if node["ready"] and not node["lags"]}  # noqa: E731
        eventually(lambda: fit() == {node.number for node in nodes}, f"{nodes} are fit")
        return self


@pytest.fixture
def start_proxy(tmp_path: Path) -> Iterator[Callable[..., Proxy]]:
    started = []

    def start(port: int, *args: object) -> Proxy:
        started.append(Proxy(0, "127.0.0.1", next(free_ports()), tmp_path, ["--cluster", f"127.0.0.1:{port}", *args]))
        return started[-1].launch()

    yield start
    for proxy in started:
        assert proxy.process is not None
        proxy.process.send_signal(signal.SIGTERM)
        assert proxy.process.wait(30) == 0
