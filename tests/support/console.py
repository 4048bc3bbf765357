"""Requests to the API of the console."""

import base64
import http.client
import json
from typing import Any

from support.cluster import HTTP_OFFSET, Node

CONSOLE = {"X-Quorate-Console": "1"}


def ask(node: Node, path: str, login: str | None = None, method: str = "GET", headers: dict[str, str] = CONSOLE) -> tuple[int, Any]:
    """The status, and the body as JSON if it is that."""
    headers = headers | ({"Authorization": "Basic " + base64.b64encode(login.encode()).decode()} if login else {})
    connection = http.client.HTTPConnection("127.0.0.1", node.port + HTTP_OFFSET, timeout=60)
    try:
        connection.request(method, f"/dashboard/{path}", headers=headers)
        response = connection.getresponse()
        body = response.read()
        assert (response.getheader("WWW-Authenticate") is not None) == (response.status == 401 and "X-Quorate-Console" not in headers)
        return response.status, json.loads(body) if response.getheader("Content-Type") == "application/json" else body
    finally:
        connection.close()
