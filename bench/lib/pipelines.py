"""Sends commands in pipelines, and checks their replies."""

import itertools
import socket
import sys
from collections.abc import Iterable, Sequence

from lib.servers import QUORATE_PORT, reply

Line = Sequence[str | bytes | int]


def packed(line: Line) -> bytes:
    words = [word if isinstance(word, bytes) else str(word).encode() for word in line]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def send(lines: Iterable[Line], pipeline: int = 1, port: int = QUORATE_PORT) -> None:
    """An error or a null among the replies ends the program."""
    rest = iter(lines)
    with socket.create_connection(("127.0.0.1", port), 120) as s, s.makefile("rb") as stream:
        while batch := list(itertools.islice(rest, pipeline)):
            s.sendall(b"".join(map(packed, batch)))
            if None in [reply(stream) for _ in batch]:
                sys.exit(f"{batch[0][:3]} has changed nothing")
