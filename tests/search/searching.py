"""The index `i` over the hashes `d:*`, for the tests of queries on a cluster."""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest
from support.cluster import NO_FAILOVER, Cluster, eventually
from support.resp_client import ErrorReply

CREATE = ("FT.CREATE", "i", "PREFIX", 1, "d:", "SCHEMA", "n", "NUMERIC", "tag", "TAG", "text", "TEXT", "NOSTEM")


def shared_cluster(folder: Path, nodes: int, *settings: str) -> Iterator[Any]:
    """The body of a fixture."""
    with Cluster(folder, [*NO_FAILOVER, "search-timeout=0", *settings]) as cluster:
        yield cluster.start(nodes)
        assert not cluster.complaints()


def key(n: int) -> bytes:
    return b"d:%05d" % n


def reset(node: Any, numbers: Iterable[int] = (), *fields: str) -> None:
    """Leaves only the index and these documents."""
    with node.connect(timeout=120) as c:
        replies = c.pipeline([("FLUSHALL",), CREATE, *(("HSET", key(n), "n", n, *fields) for n in numbers)])
    assert not [reply for reply in replies if isinstance(reply, ErrorReply)]


def found(target: Any, query: str = "*") -> list[bytes]:
    total, *keys = target.call("FT.SEARCH", "i", query, "NOCONTENT", "LIMIT", 0, 10000)
    assert total == len(keys)
    return sorted(keys)


def refused(target: Any, text: str, *args: Any) -> None:
    with pytest.raises(ErrorReply, match=text):
        target.call(*args)


def counter(node: Any, name: str) -> int:
    return int(node.info("search")[f"search_{name}"])


def wait_running(node: Any, count: int) -> None:
    eventually(lambda: counter(node, "running_queries") == count, f"{count} queries run")


def log_in(node: Any, user: str, *rules: str) -> Any:
    node.call("ACL", "SETUSER", user, "reset", "on", ">password", *rules)
    connection = node.connect(timeout=120)
    connection.call("AUTH", user, "password")
    return connection


def endless_query(node: Any) -> tuple[Any, ...]:
    """Adds a document with many long words, and returns a query that compares them for minutes."""
    node.call("HSET", "d:words", "text", " ".join(f"{'a' * 90}{n}" for n in range(20_000)))
    return ("FT.SEARCH", "i", "|".join(f"w'*{'a?' * 20}b{n}*'" for n in range(1000)), "DIALECT", 2)
