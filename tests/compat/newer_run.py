"""Sends the commands of `newer_commands.py` to Redis 8.8 and to Quorate, and compares replies, notifications and the resulting state.

Every exception below is listed in docs/reference/redis-commands.md.
"""

import re
import time
from types import SimpleNamespace
from typing import Any

from differential.driver import Run, Servers, raw
from newer_commands import FAMILIES, FAR, HOUR_MS, Command, Dice, new_streams
from resp import Reply

# The two servers execute a command at most this far apart.
SKEW_MS = 60_000
STREAM_FIELDS = "length radix-tree-keys last-generated-id max-deleted-entry-id entries-added recorded-first-entry-id entries".split()
PRODUCER_FIELDS = "idmp-duration idmp-maxsize pids-tracked iids-tracked".split()
MARKER = [b"__keyevent@0__:set", b"marker"]


def as_dict(pairs: list) -> dict:
    return {name.decode(): value for name, value in zip(pairs[::2], pairs[1::2])}


def is_close(theirs: Any, ours: Any, unit_ms: int, is_from_now: bool = False) -> bool:
    """Whether two times are equal, apart from the clock. The absolute times of the generator must be equal."""
    if not (isinstance(theirs, int) and isinstance(ours, int)) or min(theirs, ours) < 0:
        return theirs == ours
    is_exact = not is_from_now and abs(theirs * unit_ms - FAR * 1000) < 10_000
    return abs(theirs - ours) * unit_ms <= (0 if is_exact else SKEW_MS)


def is_recent(ms: int) -> bool:
    return abs(ms - time.time() * 1000) < HOUR_MS


def stream_state(reply: Reply) -> dict:
    """What both servers report of a stream, without recent times."""
    if reply.is_error:
        return {}
    info = as_dict(reply.value)
    state = {name: info[name] for name in STREAM_FIELDS}
    state["producers"] = [info.get(name, default) for name, default in zip(PRODUCER_FIELDS, [100, 100, 0, 0])]
    for group in map(as_dict, info["groups"]):
        pending = [(entry, owner, "recent" if is_recent(ms) else ms, count) for entry, owner, ms, count in group["pending"]]
        consumers = [(consumer["name"], consumer["pel-count"]) for consumer in map(as_dict, group["consumers"])]
        state[group["name"]] = (group["last-delivered-id"], pending, consumers)
    return state


def queries(key: bytes) -> list[Command]:
    """The commands that read the whole state of a key of the generator, whose first letter is its type."""
    return {
        b"s": [["GET", key], ["PEXPIRETIME", key]],
        b"h": [["HGETALL", key], ["HPEXPIRETIME", key, "FIELDS", 5, *(f"f{n}" for n in range(5))]],
        b"z": [["ZRANGE", key, 0, -1, "WITHSCORES"]],
        b"x": [["XINFO", "STREAM", key, "FULL", "COUNT", 0]],
    }[key[:1]]


def state_difference(query: Command, theirs: Reply, ours: Reply) -> tuple[Any, Any] | None:
    if query[0] == "XINFO":
        a, b = stream_state(theirs), stream_state(ours)
        return None if a == b else ({name: a[name] for name in a if a[name] != b.get(name)}, {name: b[name] for name in b if b[name] != a.get(name)})
    if theirs.raw == ours.raw:
        return None
    if theirs.kind != ours.kind:
        is_same = False
    elif query[0] == "HGETALL":
        is_same = as_dict(theirs.value) == as_dict(ours.value)
    elif query[0] == "HPEXPIRETIME":
        is_same = all(is_close(a, b, 1) for a, b in zip(theirs.value, ours.value))
    else:
        is_same = query[0] == "PEXPIRETIME" and is_close(theirs.value, ours.value, 1)
    return None if is_same else (theirs, ours)


def claimed(reply: Reply) -> list:
    """The entries of an XREADGROUP with CLAIM of one stream, without their idle times."""
    stream = reply.value if reply.kind == b"%" else reply.value[0]
    return [entry[:2] + entry[3:] for entry in stream[1]]


class NewerRun(Run):
    """One family with one seed. `succeeded` has the commands that both servers accepted."""

    def __init__(self, servers: Servers, family: str, seed: int, protocol: int) -> None:
        super().__init__(servers, SimpleNamespace(), seed, protocol)
        self.family, self.words, self.succeeded = family, Dice(seed), []
        self.listeners = servers.connections(2)
        for name, value in [("stream-node-max-entries", 4), ("notify-keyspace-events", "EA")]:
            assert [reply.value for reply in self.both("CONFIG", "SET", name, value)] == [b"OK"] * 2
        for listener in self.listeners:
            listener.call("PSUBSCRIBE", "__keyevent@0__:*")

    def close(self) -> None:
        self.both("CONFIG", "SET", "stream-node-max-entries", 100, "notify-keyspace-events", "")
        for listener in self.listeners:
            listener.close()
        super().close()

    def steps(self, count: int) -> None:
        for step in range(count):
            if self.family == "streams" and step % 60 == 0:
                self.send(new_streams(self.words))
            command = FAMILIES[self.family](self.words)
            words = raw(command if self.family in ("scripts", "clients") else self.words.damaged(command))
            if not self.is_unpredictable(words):
                self.step(words)

    def send(self, commands: list[Command]) -> tuple[list[tuple[Reply, Reply]], list[list]]:
        """Pipelines commands to both servers. Returns the pairs of replies, and the notifications of each server."""
        replies = self.pairs([*commands, ["SET", "marker", 1]])
        return replies[:-1], [list(iter(lambda: listener.read().value[2:], MARKER)) for listener in self.listeners]

    def is_unpredictable(self, words: list[bytes]) -> bool:
        upper = [word.upper() for word in words]
        times = [after for word, after in zip(upper, upper[1:]) if word in (b"EX", b"PX")]
        times += upper[2:3] if upper[0] in (b"HEXPIRE", b"HPEXPIRE") else []
        # The same relative time twice compares differently, depending on the clock; a short one expires at an unknown moment.
        if any(word.isdigit() and 0 < int(word) < 2**45 and (int(word) % 3600 or int(word) < 86400) for word in times):
            return True
        # Redis 8.8 sends two replies to a SET with GET and a digest of a wrong length.
        if upper[0] == b"SET" and b"GET" in upper and any(word.startswith(b"IFD") and len(after) != 16 for word, after in zip(upper, upper[1:])):
            return True
        # Redis 8.8 accepts NX and XX behind a condition on the value, against its documentation.
        if upper[0] == b"SET" and {b"NX", b"XX"} & set(upper) and {b"IFEQ", b"IFNE", b"IFDEQ", b"IFDNE"} & set(upper):
            return True
        # The portions of a scan are each server's own; only a whole scan is compared.
        if upper[0] == b"HSCAN" and (upper[2] != b"0" or b"1000" not in upper):
            return True
        idle = [after for word, after in zip(upper, upper[1:]) if word == b"CLAIM"] + (upper[4:5] if upper[0].endswith(b"CLAIM") else [])
        if any(word.isdigit() and 0 < int(word) < HOUR_MS for word in idle):
            return True
        return b"CLAIM" in upper and b"COUNT" in upper and self.has_ties(words)

    def has_ties(self, words: list[bytes]) -> bool:
        """Whether an XREADGROUP may claim entries whose order is not defined: delivered recently, or returned by XNACK."""
        _, pending, _ = stream_state(self.theirs.call("XINFO", "STREAM", words[-2], "FULL", "COUNT", 0)).get(words[2], (None, [], None))
        times = [ms for _, _, ms, _ in pending if ms != "recent" or b"0" in words[3:-1]]
        return len(set(times)) < len(times)

    def step(self, words: list[bytes]) -> None:
        upper = [word.upper() for word in words]
        has_ties = b"CLAIM" in upper and self.has_ties(words)
        asked = [query for key in sorted(set(words)) if re.fullmatch(rb"[shzx]:\d", key) for query in queries(key)]
        self.history.append(words)
        ((theirs, ours), *states), (told, we_told) = self.send([words, *asked])
        self.errors += theirs.is_error
        if not (theirs.is_error or ours.is_error):
            self.succeeded.append(upper)
        if upper[0] == b"XADD" and theirs.kind == ours.kind == b"$" and theirs.value and is_recent(int(theirs.value.split(b"-")[0])):
            # A new stream has taken its id from the clock.
            self.send([["DEL", words[1]]])
            return
        differences = [
            theirs.raw != ours.raw and not self.is_equivalent(upper, theirs, ours, has_ties) and (theirs, ours),
            told != we_told and not self.are_equivalent_notifications(upper, told, we_told) and (told, we_told),
            *(state_difference(query, *replies) for query, replies in zip(asked, states)),
        ]
        if difference := next(filter(None, differences), None):
            self.report(words, *difference)
            self.send([["DEL", *words[1:]], *(new_streams(self.words) if self.family == "streams" else [])])

    @staticmethod
    def is_equivalent(upper: list[bytes], theirs: Reply, ours: Reply, has_ties: bool) -> bool:
        name = upper[0]
        if theirs.is_error and ours.is_error:
            # Error texts that are still those of Redis 7.2.
            older = b"Unbalanced" in ours.raw and b"Unbalanced" in theirs.raw or b"The + ID is meaningless" in theirs.raw
            return older or name == b"XCFGSET" and len(upper) < 4
        if theirs.items is None or ours.items is None or len(theirs.items) != len(ours.items):
            return False
        if name in (b"HTTL", b"HPTTL", b"HEXPIRETIME", b"HPEXPIRETIME"):
            return all(is_close(a, b, 1 if name.startswith(b"HP") else 1000, name.endswith(b"TTL")) for a, b in zip(theirs.value, ours.value))
        if name == b"HSCAN":
            return theirs.value[0] == ours.value[0] and sorted(theirs.value[1]) == sorted(ours.value[1])
        if name == b"XDELEX" and b"ACKED" in upper:
            # Redis may say of a missing entry that a group needs it. The state shows whether the entry is missing.
            return all(a == b or (a, b) == (2, -1) for a, b in zip(theirs.value, ours.value))
        if b"CLAIM" in upper:
            return sorted(claimed(theirs)) == sorted(claimed(ours)) if has_ties else claimed(theirs) == claimed(ours)
        return False

    @staticmethod
    def are_equivalent_notifications(upper: list[bytes], theirs: list, ours: list) -> bool:
        if upper[0] in (b"SET", b"MSETEX") and any(channel.endswith(b":expired") for channel, _ in ours):
            # A time in the past gives the notifications of Redis 7.2.
            return True
        if upper[0] == b"XCFGSET":
            return theirs == [] and [channel for channel, _ in ours] == [b"__keyevent@0__:xcfgset"]
        # Redis removes the keys of an MSETEX with a time in the past later.
        theirs = [event for event in theirs if not event[0].endswith(b":expired")]
        return sorted(theirs) == sorted(ours) if upper[0] == b"MSETEX" else theirs == ours
