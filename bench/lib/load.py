"""Clients that send prepared requests, each one after the answer to its last, for a given time."""

import random
import select
import socket
import statistics
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar

WARM_SECONDS = 0.2
PATIENCE_SECONDS = 30

Name = TypeVar("Name")


class Request(NamedTuple):
    """What is sent at once, by port, and how many lines all answers to it have."""

    parts: dict[int, bytes]
    lines: int


class Group(NamedTuple):
    """So many clients, which pick among these requests at random."""

    clients: int
    requests: Sequence[Request]


class Figures(NamedTuple):
    """Requests a second, and milliseconds of one."""

    rate: float
    p50: float
    p99: float


def encode(*words: str) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word.encode()) for word in words)


@dataclass
class Client:
    requests: Sequence[Request]
    times: list[float]
    sockets: dict[int, socket.socket] = field(default_factory=dict)
    missing: int = 0
    since: float = 0

    def send(self, now: float) -> None:
        parts, self.missing = random.choice(self.requests)
        self.since = now
        for port, part in parts.items():
            self.sockets[port].sendall(part)


def drive(seconds: float, *groups: Group) -> Figures:
    """The figures of the first group; the others run beside it. An error or a null among the answers ends the program."""
    times, took = waits(seconds, WARM_SECONDS, *groups)
    return Figures(len(times) / took, times[len(times) // 2] * 1000, times[len(times) * 99 // 100] * 1000)


def waits(seconds: float, warm_seconds: float, *groups: Group) -> tuple[list[float], float]:
    """The same as seconds: of each request, the shortest first, and of all."""
    clients, owners = [], {}
    with select.epoll() as poll:
        for group in groups:
            times: list[float] = []
            ports = {port for request in group.requests for port in request.parts}
            for _ in range(group.clients):
                clients.append(client := Client(group.requests, times))
                for port in ports:
                    client.sockets[port] = line = socket.create_connection(("127.0.0.1", port))
                    line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    owners[line.fileno()] = client, line
                    poll.register(line, select.EPOLLIN)
        begin = time.monotonic() + warm_seconds
        for client in clients:
            client.send(time.monotonic())
        busy, last = len(clients), begin
        while busy:
            for number, _ in poll.poll(PATIENCE_SECONDS) or sys.exit("no answer comes"):
                client, line = owners[number]
                answers = line.recv(16384)
                if not answers or b"-" in answers:
                    sys.exit(f"an answer is not what was expected: {answers[:300]!r}")
                client.missing -= answers.count(b"\n")
                if client.missing:
                    continue
                now = time.monotonic()
                if now > begin:
                    client.times.append(now - client.since)
                if now < begin + seconds:
                    client.send(now)
                else:
                    busy -= 1
                    last = now if client.times is clients[0].times else last
    for _, line in owners.values():
        line.close()
    return sorted(clients[0].times), last - begin


def in_turn(rounds: int, cells: Mapping[Name, Callable[[], Sequence[float]]]) -> dict[Name, list[float]]:
    """Measures one cell after the other, round by round, so that what disturbs meets all of them. The medians of each."""
    found = [{name: measure() for name, measure in cells.items()} for _ in range(rounds)]
    return {name: [statistics.median(column) for column in zip(*(one[name] for one in found), strict=True)] for name in cells}


def row(*cells: object) -> None:
    print("| " + " | ".join(map(str, cells)) + " |", flush=True)


def table(title: str, texts: Sequence[str], numbers: Sequence[str]) -> None:
    """Begins a table in Markdown."""
    print(f"\n{title}\n")
    row(*texts, *numbers)
    print("|" + "---|" * len(texts) + "---:|" * len(numbers), flush=True)


def against(values: Iterable[float], bases: Iterable[float]) -> list[str]:
    """Each value with its ratio to its base."""
    return [f"{value:,.{0 if value >= 100 else 2}f} ({value / base:.2f}×)" for value, base in zip(values, bases, strict=True)]
