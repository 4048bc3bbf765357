"""As much of S3 as backups need, on loopback, with the restrictions that particular stores have."""

import contextlib
import re
import threading
import urllib.parse
from dataclasses import dataclass
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


@dataclass
class Request:
    method: str
    path: str
    query: dict
    headers: Message
    body: bytes


class MockServer(ThreadingHTTPServer):
    """`respond(request)` returns the status, the body and further headers."""

    daemon_threads = True

    def __init__(self, context=None):
        super().__init__(("127.0.0.1", 0), Handler)
        if context:
            self.socket = context.wrap_socket(self.socket, server_side=True)
        self.url = f"http{'s' if context else ''}://127.0.0.1:{self.server_port}"
        self.requests = []
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def handle_error(self, *_):
        """A client has closed its connection."""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def answer(self):
        url = urllib.parse.urlsplit(self.path)
        query = dict(urllib.parse.parse_qsl(url.query, keep_blank_values=True))
        request = Request(self.command, urllib.parse.unquote(url.path), query, self.headers, self.rfile.read(int(self.headers.get("Content-Length", 0))))
        self.server.requests.append(request)
        status, body, headers = self.server.respond(request)
        body = body.encode() if isinstance(body, str) else body
        self.send_response(status)
        for name, value in {"ETag": '"1"', "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT", "Content-Length": len(body), **headers}.items():
            self.send_header(name, value)
        with contextlib.suppress(OSError):
            self.end_headers()
            self.wfile.write(body)

    do_GET = do_PUT = do_POST = do_DELETE = answer

    def log_message(self, *_):
        pass


def error(status, code, message=""):
    return status, f"<Error><Code>{code}</Code><Message>{message or code}</Message></Error>", {}


class Bucket(MockServer):
    """One bucket. Each of `rules` gets a request and its key, and may answer in place of the store."""

    def __init__(self, *rules, root="/bucket/", context=None):
        super().__init__(context)
        self.rules, self.root, self.objects, self.uploads = list(rules), root, {}, {}

    @property
    def environment(self):
        return {"AWS_ACCESS_KEY_ID": "tests", "AWS_SECRET_ACCESS_KEY": "a secret of tests", "AWS_ENDPOINT_URL": self.url}

    def keys(self, part):
        return sorted(key for key in list(self.objects) if part in key)

    def respond(self, request):
        key, query = request.path.removeprefix(self.root), request.query
        for rule in self.rules:
            if answer := rule(request, key):
                return answer
        parts = self.uploads.get(query.get("uploadId"))
        if "list-type" in query:
            row = "<Contents><Key>{}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            return 200, f"<ListBucketResult>{''.join(row.format(k, len(v)) for k, v in sorted(self.objects.copy().items()))}</ListBucketResult>", {}
        if "delete" in query:
            return error(400, "NotImplemented")
        if "uploads" in query:
            self.uploads[number := str(len(self.uploads))] = {}
            return 200, f"<InitiateMultipartUploadResult><UploadId>{number}</UploadId></InitiateMultipartUploadResult>", {}
        if request.method == "POST":
            self.objects[key] = b"".join(parts[n] for n in sorted(parts))
            return 200, '<CompleteMultipartUploadResult><ETag>"1"</ETag></CompleteMultipartUploadResult>', {}
        if request.method == "PUT":
            (self.objects if parts is None else parts)[key if parts is None else int(query["partNumber"])] = request.body
            return 200, b"", {name: value for name, value in request.headers.items() if name.lower().startswith("x-amz-checksum-")}
        if request.method == "DELETE":
            self.objects.pop(key, None)
            return 204, b"", {}
        if key not in self.objects:
            return error(404, "NoSuchKey")
        if not self.objects[key]:
            return error(416, "InvalidRange")
        first, last = map(int, re.fullmatch(r"bytes=(\d+)-(\d+)", request.headers["Range"]).groups())
        piece = self.objects[key][first : last + 1]
        return 206, piece, {"Content-Range": f"bytes {first}-{first + len(piece) - 1}/{len(self.objects[key])}"}
