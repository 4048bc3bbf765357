"""A store that speaks the protocol of S3, on this machine: SeaweedFS. And one that fails, hangs or forgets half of what it has."""

import contextlib
import http.client
import itertools
import json
import re
import shutil
import subprocess
import threading
import urllib.request
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from support.cluster import REPOSITORY, eventually

KEYS = {"AWS_ACCESS_KEY_ID": "tests", "AWS_SECRET_ACCESS_KEY": "a secret of tests"}
BUCKET = "backups"


def program() -> str | None:
    """Where SeaweedFS is, if it is installed."""
    ours = REPOSITORY / ".tools" / "bin" / "weed"
    return str(ours) if ours.exists() else shutil.which("weed")


def sockets_of(port: int) -> list[Path]:
    """SeaweedFS listens on Unix sockets that are named after its ports. It cannot replace one that another user has left."""
    return list(Path("/tmp").glob(f"seaweedfs-*-{port}.sock"))


@contextlib.contextmanager
def store(folder: Path, ports: Iterator[int]) -> Iterator[int]:
    """Runs one with an empty bucket; gives its port."""
    folder.mkdir()
    own_ports = list(itertools.islice((port for port in ports if not sockets_of(port)), 8))
    master, volume, filer, s3, *inner = own_ports
    credentials = [{"accessKey": KEYS["AWS_ACCESS_KEY_ID"], "secretKey": KEYS["AWS_SECRET_ACCESS_KEY"]}]
    identity = {"name": "tests", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List", "Tagging"]}
    config = folder / "s3.json"
    config.write_text(json.dumps({"identities": [identity]}))
    line = [program(), "server", f"-dir={folder}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3", f"-s3.config={config}"]
    line += ["-volume.max=20", "-master.volumeSizeLimitMB=64"]
    parts = {"master": master, "volume": volume, "filer": filer, "s3": s3}
    for (part, port), grpc in zip(parts.items(), inner, strict=True):
        line += [f"-{part}.port={port}", f"-{part}.port.grpc={grpc}"]
    with (folder / "log").open("wb") as log, subprocess.Popen(line, stdout=log, stderr=log) as process:
        try:
            make = urllib.request.Request(f"http://127.0.0.1:{filer}/buckets/{BUCKET}/", method="POST")
            eventually(lambda: urllib.request.urlopen(make, timeout=5).status < 300, "the store has a bucket")
            yield s3
        finally:
            process.kill()
            process.wait()
            for path in itertools.chain.from_iterable(map(sockets_of, own_ports)):
                path.unlink()


class Faulty(ThreadingHTTPServer):
    """Stands before a store, and does what `fault` says: "fails", "hangs", "half" of each listing, or nothing."""

    daemon_threads = True

    def __init__(self, port: int, store_port: int) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.store_port = store_port
        self.fault = ""
        self.ended = threading.Event()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def close(self) -> None:
        self.ended.set()
        self.shutdown()
        self.server_close()


class Handler(BaseHTTPRequestHandler):
    """Hands a request on as it is: it is signed."""

    protocol_version = "HTTP/1.1"
    server: Faulty

    def answer(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.server.fault == "hangs":
            self.server.ended.wait()
        if self.server.fault in ("fails", "hangs"):
            self.send_error(500)
            return
        store = http.client.HTTPConnection("127.0.0.1", self.server.store_port, timeout=30)
        store.putrequest(self.command, self.path, skip_host=True, skip_accept_encoding=True)
        for name, value in self.headers.items():
            store.putheader(name, value)
        store.endheaders(body)
        reply = store.getresponse()
        content = reply.read()
        if self.server.fault == "half" and b"<ListBucketResult" in content:
            found = re.findall(rb"<Contents>.*?</Contents>", content, re.DOTALL)
            for entry in found[len(found) // 2 :]:
                content = content.replace(entry, b"")
        self.send_response(reply.status)
        for name, value in reply.getheaders():
            if name.lower() not in ("content-length", "transfer-encoding", "connection"):
                self.send_header(name, value)
        length = reply.getheader("Content-Length") if self.command == "HEAD" else len(content)
        self.send_header("Content-Length", str(length))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = answer

    def log_message(self, format: str, *args: object) -> None:
        """Says nothing."""
