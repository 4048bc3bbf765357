"""The addresses of a cluster, and the choice of the node that a client uses."""

import ipaddress
import math
import threading
import time
import warnings
import weakref
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import redis

from .._process.fork import PerProcess

Address = tuple[str, int]

# For this time, a node that has failed ranks behind the others.
_AVOID_SECONDS = 30
_DISCOVERY_SECONDS = 60

_lock = PerProcess(threading.RLock)


class Discovery(NamedTuple):
    """What a client has learned about its cluster. A worker passes it to its child processes, whose given addresses may have failed."""

    given: list[Address]
    discovered: list[Address]
    ids: set[str]
    current: Address
    learned_at: float


_discovering: weakref.WeakSet["Nodes"] = weakref.WeakSet()
_inherited: list[Discovery] = []


def discoveries() -> list[Discovery]:
    """Those of all clients of this process."""
    with _lock.get():
        return [Discovery(each.given, each._discovered, each._ids, each.current, each._learned_at) for each in _discovering if each._ids]


def inherit(from_parent: list[Discovery]) -> None:
    """Passes the discoveries of the parent process to the clients of this one, including those that it creates later."""
    with _lock.get():
        _inherited[:] = from_parent
        for each in _discovering:
            each._adopt_inherited()


def parse_nodes(nodes: Sequence[str], known_options: Collection[str]) -> tuple[list[Address], dict[str, Any]]:
    """The addresses of the arguments of `connect`, and the options in their URLs."""
    if not nodes:
        raise ValueError("connect needs the address of at least one node")
    addresses, options = [], dict[str, Any]()
    for node in nodes:
        is_url = node.startswith(("redis://", "rediss://"))
        parts = urlsplit(node if is_url else f"//{node}")
        if not parts.hostname or not is_url and (parts.path or "@" in node):
            raise ValueError("the address of a node has the form host:port, redis://host:port or rediss://host:port")
        addresses.append((parts.hostname, parts.port or 6379))
        if not is_url:
            continue
        if not (parts.path.strip("/") or "0").isdecimal():
            raise ValueError("the path of a URL is the number of a database")
        for name, value in (redis.connection.parse_url(node) | {"ssl": parts.scheme == "rediss"}).items():
            if name in ("host", "port", "connection_class"):
                continue
            if name not in known_options:
                warnings.warn(f"the URL has an unknown option: {name}", stacklevel=4)
            elif options.setdefault(name, value) != value:
                raise ValueError(f"the URLs differ in the option {name}")
    # redis:// does not turn off TLS that the caller has asked for.
    if not options.get("ssl", True):
        del options["ssl"]
    return addresses, options


def _is_local(host: str) -> bool:
    try:
        return (address := ipaddress.ip_address(host)).is_loopback or address.is_unspecified
    except ValueError:
        return host == "localhost"


class Nodes:
    """All connections of a client share the choice of a node. The given addresses rank before the discovered ones."""

    def __init__(self, given: list[Address], discover: bool) -> None:
        self.given, self.current = list(dict.fromkeys(given)), given[0]
        self._discovered: list[Address] = []
        self._ids: set[str] = set()
        self._next_discovery = -math.inf if discover else math.inf
        self._failed_at: dict[Address, float] = {}
        self._learned_at = -math.inf
        self._adopted: Discovery | None = None
        if discover:
            with _lock.get():
                _discovering.add(self)
                self._adopt_inherited()

    def _adopt_inherited(self) -> None:
        related = [each for each in _inherited if not set(each.given).isdisjoint(self.given)]
        newest = max(related, key=lambda each: each.learned_at, default=None)
        if newest is None or newest == self._adopted:
            return
        self._adopted = newest

        if newest.learned_at > self._learned_at:
            self._discovered = [address for address in newest.given + newest.discovered if address not in self.given]
            self._ids, self._learned_at = newest.ids, newest.learned_at
        # The parent has left its first address, perhaps a stalled node that would cost each child a socket timeout.
        if newest.current != newest.given[0] and newest.current in self.given + self._discovered:
            self.current = newest.current

    def has_alternative(self) -> bool:
        return len(self.given) + len(self._discovered) > 1

    def has_left(self, address: Address, since: float) -> bool:
        return address != self.current and self._failed_at.get(address, -math.inf) >= since

    def fail(self, address: Address) -> None:
        """Leaves a node that is unavailable."""
        with _lock.get():
            self._failed_at[address] = time.monotonic()
            if address == self.current:
                self.current = min(self.given + self._discovered, key=self._recent_failure)

    def rotate(self, address: Address) -> None:
        """Moves on after an error that may concern one connection only. That is no reason to bypass a given address, which may be a proxy."""
        with _lock.get():
            if address == self.current and address in self.given:
                at = self.given.index(address) + 1
                self.current = min(self.given[at:] + self.given[:at], key=self._recent_failure)

    def _recent_failure(self, address: Address) -> float:
        failed_at = self._failed_at.get(address, -math.inf)
        return failed_at if failed_at > time.monotonic() - _AVOID_SECONDS else -math.inf

    def should_discover(self, address: Address) -> bool:
        return address not in self.given or time.monotonic() >= self._next_discovery

    def learn(self, source: Address, cluster_nodes: str) -> bool:
        """Takes a reply to CLUSTER NODES. Returns False if a discovered address leads to another database, as it can behind NAT."""
        rows = [row for line in cluster_nodes.splitlines() if len(row := line.split()) > 2]
        if source not in self.given and self._ids.isdisjoint(row[0] for row in rows):
            return False
        found = [source]
        for _, endpoint, flags, *_ in rows:
            ip, _, port = endpoint.partition("@")[0].rpartition(":")
            host = f"{endpoint},".split(",")[1] or ip.strip("[]")
            if host and port.isdecimal() and int(port) and "myself" not in flags and (_is_local(source[0]) or not _is_local(host)):
                found.append((host, int(port)))
        self._next_discovery = time.monotonic() + _DISCOVERY_SECONDS
        if rows:
            self._learned_at = time.monotonic()
            self._ids, self._discovered = {row[0] for row in rows}, [address for address in dict.fromkeys(found) if address not in self.given]
        return True
