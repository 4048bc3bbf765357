"""A TCP relay in front of a node, which records requests and can lose their replies."""

import contextlib
import dataclasses
import re
import socket
import threading


@dataclasses.dataclass
class Link:
    client: socket.socket
    node: socket.socket
    requests: bytes = b""
    drops_replies: bool = False

    def close(self) -> None:
        for end in (self.client, self.node):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


class LossyRelay:
    def __init__(self, target: tuple[str, int]) -> None:
        self.links: list[Link] = []
        self._target = target
        self._pattern: bytes | None = None
        self._lock = threading.Lock()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def count(self, pattern: bytes) -> int:
        """The number of matches in all requests so far."""
        return sum(len(re.findall(pattern, link.requests, re.IGNORECASE)) for link in self.links)

    def drop_replies(self, pattern: bytes) -> None:
        """A connection gets no more replies once it has sent a matching request. The node still executes the request."""
        self._pattern = pattern

    def restore(self) -> None:
        """Breaks the connections that have lost replies, and stops dropping."""
        with self._lock:
            self._pattern = None
        affected = [link for link in self.links if link.drops_replies]
        assert affected, "no request has matched"
        for link in affected:
            link.close()

    def close(self) -> None:
        with self._listener, contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        for link in self.links:
            link.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                link = Link(self._listener.accept()[0], socket.create_connection(self._target))
                self.links.append(link)
                for copy in (self._copy_requests, self._copy_replies):
                    threading.Thread(target=copy, args=(link,), daemon=True).start()

    def _copy_requests(self, link: Link) -> None:
        with link.client, contextlib.closing(link), contextlib.suppress(OSError):
            while data := link.client.recv(1 << 16):
                with self._lock:
                    link.requests += data
                    link.drops_replies |= bool(self._pattern and re.search(self._pattern, link.requests, re.IGNORECASE))
                link.node.sendall(data)

    def _copy_replies(self, link: Link) -> None:
        with link.node, contextlib.closing(link), contextlib.suppress(OSError):
            while data := link.node.recv(1 << 16):
                if not link.drops_replies:
                    link.client.sendall(data)
