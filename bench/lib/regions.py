"""The load and the clusters of the benchmarks of regions."""

import argparse
import sys
import time
from collections.abc import Callable
from itertools import count
from pathlib import Path

from lib.generator import ROOT, Load, fill, request
from lib.servers import QUORATE_PORT, Servers, call, info, start_quorate

sys.path.append(str(ROOT / "examples/shop"))
from link import Link

PORTS = count(QUORATE_PORT + 10, 10)
SET = Load(request("SET"), pipeline=16)


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 900
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit("timed out")
        time.sleep(0.02)


def start(args: argparse.Namespace, name: str) -> tuple[int, Servers]:
    port, options = next(PORTS), ["--region", name, "--set", "region-secret=the secret of this benchmark"]
    folder = Path(args.folder) / str(port)
    folder.mkdir()
    return port, start_quorate(args.binary, str(folder), 1, lambda _: options, port=port)


class Group:
    """Two regions that write all keys."""

    def __init__(self, args: argparse.Namespace) -> None:
        (self.east, self.servers), (self.west, _) = start(args, "east"), start(args, "west")
        self.ports = [self.east, self.west]
        self.links = [Link(port) for port in self.ports]
        for port, link in zip(self.ports, self.links, strict=True):
            call(port, "CONFIG", "SET", "region-addresses", link.address)
        fill(self.east)
        call(self.west, "QUORATE", "REGION", "JOIN", self.links[0].address)
        call(self.east, "QUORATE", "REGION", "WRITERS", "", "east", "west")
        self.rest()

    def rest(self) -> None:
        self.seconds_to_converge()
        until(lambda: all(info(port, "replication")["quorate_unsettled_keys"] == "0" for port in self.ports))

    def seconds_to_converge(self) -> float:
        """The time until each region has applied all writes of the other. Changesets are applied in order, so one last write shows that."""
        begun, mark = time.monotonic(), str(time.time_ns())
        for port in self.ports:
            call(port, "SET", f"last:{port}", mark)
        until(lambda: all(mark in str(call(port, "GET", f"last:{other}")) for port in self.ports for other in self.ports))
        return time.monotonic() - begun
