"""Requests to the HTTP port of a node or a proxy."""

import urllib.error
import urllib.request

from support.cluster import HTTP_OFFSET, Node


def http(node: Node, path: str) -> tuple[int, str]:
    """Status and body; status 0 if nobody answers."""
    try:
        with urllib.request.urlopen(f"http://{node.host}:{node.port + HTTP_OFFSET}{path}", timeout=2) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except OSError:
        return 0, ""


def is_ready(node: Node) -> bool:
    return http(node, "/health/ready")[0] == 200


def health(node: Node, what: str) -> int:
    """The status of a health check. Unlike `http`, it fails if the node does not answer."""
    try:
        with urllib.request.urlopen(f"http://{node.host}:{node.port + HTTP_OFFSET}/health/{what}", timeout=10) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        return error.code
