"""docs/reference/quorate-commands.md has an entry for every command that Redis 8.8 lacks, and its examples work as printed."""

import json
import re
import shlex
import subprocess

import pytest
from support.cluster import REPOSITORY, eventually, free_ports
from support.resp_client import Connection, ErrorReply

PAGE = (REPOSITORY / "docs/reference/quorate-commands.md").read_text(encoding="utf-8")
REDIS = REPOSITORY / ".tools/redis/bin/redis-server"
PLACEHOLDER = r"<[a-z-]+>"


@pytest.fixture
def connection(make_cluster):
    # The examples show a cluster of one shard.
    with make_cluster(["shards=1"]).start(1).nodes[0].connect() as connection:
        yield connection


@pytest.fixture
def redis(tmp_path):
    if not REDIS.exists():
        pytest.skip("no Redis 8.8: tools/install-tools gets it with micromamba")
    port = next(free_ports())
    command = [REDIS, "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--dir", tmp_path]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            with eventually(lambda: Connection(("127.0.0.1", port)), "Redis listens") as connection:
                yield connection
        finally:
            process.kill()


def commands(connection):
    return {name.decode().upper().replace("|", " ") for name in connection.call("COMMAND", "LIST")}


def test_every_command_that_redis_lacks_has_an_entry(connection, redis):
    in_help = {f"QUORATE {line.split()[0]}" for line in connection.call("QUORATE", "HELP")[1:] if not line.startswith(" ")}
    assert "QUORATE STATUS" in in_help
    own = (commands(connection) | in_help) - commands(redis) - {"QUORATE"}
    # Redis 8.8 has these in modules, which the installed package lacks.
    own = {name for name in own if not name.startswith(("JSON.", "BF.", "CF.", "FT."))}
    assert "LOCK" in own
    entries = {name for heading in re.findall(r"^### (.+)$", PAGE, re.MULTILINE) for name in heading.split(", ")}
    assert not own - entries, "these commands need a ### heading in docs/reference/quorate-commands.md"


def shown(reply):
    """A reply in the notation of the page."""
    return f"(error) {reply}" if isinstance(reply, ErrorReply) else json.dumps(reply, default=bytes.decode)


def check(expected, actual, values):
    """Compares a reply with the page. The first use of a <placeholder> binds it in `values`, and later uses must have that value."""
    parts = re.split(rf"({PLACEHOLDER}|\.\.\.)", expected)
    wildcards = parts[1::2]
    parts[0::2] = map(re.escape, parts[0::2])
    parts[1::2] = ["(.*)" if wildcard == "..." else r"([\w.:-]+)" for wildcard in wildcards]
    match = re.fullmatch("".join(parts), actual)
    return match and all(name == "..." or values.setdefault(name, value) == value for name, value in zip(wildcards, match.groups(), strict=True))


def run(example, connection):
    lines, values = example.splitlines(), {}
    for line, expected in zip(lines[0::2], lines[1::2], strict=True):
        assert line.startswith("> "), line
        connection.send(*shlex.split(re.sub(PLACEHOLDER, lambda name: values[name[0]], line[2:])))
        actual = shown(connection.receive())
        assert check(expected, actual, values), f"{line}\nthe page shows {expected}\nthe node replies {actual}"


def test_the_examples_work_as_printed(connection):
    examples = re.findall(r"^```\w*\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    assert examples
    for example in examples:
        connection.call("FLUSHALL")
        run(example, connection)
