"""An HTTP origin for caches."""

import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from support.cluster import PATIENCE


class Source(ThreadingHTTPServer):
    """Holds values by path. `status` answers for all, and `delay` makes it slow. It refuses overtaken and `failing` writes."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.values: dict[str, bytes | None] = {}
        self.tokens: dict[str, int] = {}
        self.asked: list[str] = []
        self.told: list[tuple[str, bytes | None]] = []
        self.status: int | None = None
        self.failing: set[str] = set()
        self.delay: float = 0
        self.headers: dict[str, str] = {}
        self.codings: set[str] = set()
        self.lock = threading.Lock()
        self.may_answer = threading.Event()
        self.may_answer.set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()


class Handler(BaseHTTPRequestHandler):
    server: Source

    def do_GET(self) -> None:
        source = self.server
        value = source.values.get(self.path)
        source.asked.append(self.path)
        source.codings.add(self.headers["Accept-Encoding"])
        time.sleep(source.delay)
        source.may_answer.wait(PATIENCE)
        self.answer(source.status or (404 if value is None else 200), value or b"")

    def do_PUT(self) -> None:
        self.write(self.rfile.read(int(self.headers["Content-Length"])))

    def do_DELETE(self) -> None:
        self.write(None)

    def write(self, value: bytes | None) -> None:
        source, token = self.server, int(self.headers["Quorate-Token"])
        time.sleep(source.delay)
        source.may_answer.wait(PATIENCE)
        with source.lock:
            source.told.append((self.path, value))
            status = 500 if self.path in source.failing else source.status
            status = status or (409 if token < source.tokens.get(self.path, 0) else 204)
            if status == 204:
                source.tokens[self.path] = token
                source.values[self.path] = value
        self.answer(status)

    def answer(self, status: int, body: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        for name, value in self.server.headers.items():
            self.send_header(name, value)
        if 300 <= status < 400:
            self.send_header("Location", "/elsewhere")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass
