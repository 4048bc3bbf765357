"""Commands of every kind, for tests that compare two versions of the program. All of it follows from a seed.

What they do and answer, error texts included, is in the digest that replicas compare: a difference between two versions shows
as two digests that differ.
"""

import pkgutil
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "compat"))

import differential  # noqa: E402
from differential.driver import CONTENTS, OTHERS, family, raw  # noqa: E402
from differential.words import Words  # noqa: E402

from support.resp_client import ErrorReply  # noqa: E402

FAMILIES = sorted({m.name for m in pkgutil.iter_modules(differential.__path__)} - {"driver", "events", "run", "words"})
SLOW = "hyperloglog"  # some ten milliseconds for each command, without optimisation
DATABASES = 16


def commands(seed, count):
    """For each family what it needs, then `count` commands (a tenth of slow ones), right and wrong ones."""
    words = Words(seed)
    for name in FAMILIES:
        found = OTHERS + getattr(family(name), "SETUP", [])
        found += [words.spoilt(raw(family(name).command(words))) for _ in range(count // 10 if name == SLOW else count)]
        yield [command for command in found if is_safe(command)]


def is_safe(command):
    """Whether it ends neither the connection nor what others wrote."""
    unsafe = (b"quit", b"shutdown", b"client", b"subscribe", b"hello", b"reset", b"monitor", b"flushall")
    return command and raw(command)[0].lower() not in unsafe


def send(node, db, seed, count):
    """Has a node carry them out, in a database of their own."""
    with node.connect(timeout=60) as connection:
        assert connection.call("SELECT", db) == "OK"
        for group in commands(seed, count):
            replies = connection.pipeline(group)
            refused = [r for r in replies if isinstance(r, ErrorReply) and r.code in ("UNKNOWN", "NOQUORUM")]
            assert not refused, f"{node}: {refused[:3]}"


def contents(node):
    """All keys: "db key" to kind, deadline and contents. Not by DUMP, which has a version of its own."""
    found = {}
    with node.connect(timeout=60) as connection:
        for db in range(DATABASES):
            connection.call("SELECT", db)
            keys = sorted(connection.call("KEYS", "*"))
            kinds = connection.pipeline([["TYPE", key] for key in keys])
            deadlines = connection.pipeline([["PEXPIRETIME", key] for key in keys])
            values = connection.pipeline([CONTENTS[kind.encode()](key) for kind, key in zip(kinds, keys)])
            for key, *facts in zip(keys, kinds, deadlines, values):
                found[f"{db} {text(key)}"] = text(facts)
    return found


def text(reply):
    """A reply as JSON can hold it: any byte is a character."""
    if isinstance(reply, bytes):
        return reply.decode("latin-1")
    return [text(item) for item in reply] if isinstance(reply, list) else reply
