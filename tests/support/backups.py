"""What the tests of backups share."""

import contextlib
import os
import re
import subprocess
import time
from datetime import UTC, datetime

from support.cluster import LOGS, binary, eventually
from support.command_line import quorate
from support.endpoints import http

# Pairs of age keys that were generated for these tests.
KEY_PAIRS = [
    ("age1l3vckp3nxqyvxqvsx3zhk6cxrrnjdem2xq766l9w5rx7qrf6lgnqg3k7t5", "AGE-SECRET-KEY-15ZMM9KKJY3WJ3WQL2WK9N8L0WR8Q9DMR6KS8Z9H5GGDW56NFEH6S23G8AY"),
    ("age1km8lfl4dfup2l02dul66trkqsh6yq8m6ym8vql3897ta4t4ujsaqaspl9a", "AGE-SECRET-KEY-1RZHFTRY5G2XUN2VRRV8HUKD667NVXM3MW3NQDRPUUDTELTNP93JQG3RXZT"),
]


def identity(directory, number):
    path = directory / f"{number}.key"
    path.write_text(KEY_PAIRS[number][1] + "\n")
    return ["--identity", path]


def run(*line, environment=None):
    """The exit code, and both output streams."""
    own = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    done = subprocess.run([binary(), *map(str, line)], capture_output=True, text=True, timeout=120, env=own | (environment or {}))
    return done.returncode, done.stdout + done.stderr


def ship(*nodes):
    """Returns when everything acknowledged so far can be restored. A change of a parameter has the log written at once."""
    now = time.time() * 1000
    nodes[0].call("CONFIG", "SET", "backup-rate", int(nodes[0].call("CONFIG", "GET", "backup-rate")[1]) + 1)
    eventually(lambda: any((node.status()["backups-complete-ms"] or 0) > now for node in nodes), "everything is saved", timeout=90)


def metrics(node):
    return {name: float(value) for name, value in (line.rsplit(" ", 1) for line in http(node, "/metrics")[1].splitlines() if line[0] != "#")}


def warnings(node):
    return b"\n".join(node.status()["warnings"]).decode()


def backup(node, folder, *more):
    said = quorate("backup", "--addr", f"127.0.0.1:{node.port}", "--to", folder, *more)
    return said.split(": ")[0]


@contextlib.contextmanager
def following(node, folder, *more):
    line = [binary(), "backup", "--follow", "--addr", f"127.0.0.1:{node.port}", "--to", folder, *more]
    with subprocess.Popen(line, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as follower:
        try:
            yield follower
            assert follower.poll() is None, follower.stderr.read()
        finally:
            follower.kill()


def last_entry(folder):
    """How far the files in a folder of backups reach, in all shards together."""
    ends = {}
    for path in folder.glob("2*"):
        shard, last = re.search(r"(shard\d+)?\.(?:\d+-)?(\d+)-\d+\.[a-z.]+$", path.name).groups()
        ends[shard] = max(ends.get(shard, 0), int(last))
    return sum(ends.values())


def now():
    """For --time: after all that was answered, and before all that is sent."""
    time.sleep(0.02)
    moment = datetime.now(UTC).strftime("%Y-%m-%d %H:%M:%S.%f")[:-3]
    time.sleep(0.02)
    return moment


def state_of(node):
    """How to ask `quorate restore` for what a node has now, and what it says then. No entry names a moment of several shards."""
    if LOGS > 1:
        return ["--time", now()], f"whole: {node.call('DBSIZE')} keys"
    index, digest = node.digest()
    return ["--before", f"{index + 1}:1"], f"entry {index}, digest {digest}"


def read_on(connection, content=b""):
    """All of the backup that was begun."""
    while piece := connection.call("QUORATE", "BACKUP", "READ", len(content)):
        content += piece
    return content


def files(place, part):
    """By time, and within a second by last entry."""

    def order(path):
        return re.match(r"[\d-]+", path.name)[0], int(re.search(r"(\d+)-\d+\.[a-z.]+$", path.name)[1])

    return sorted((path for path in place.glob("2*-*") if part in path.name), key=order)


def saving(cluster, place, count=1):
    place.mkdir()
    nodes = cluster.start(count).nodes
    nodes[0].call("CONFIG", "SET", "backup-to", place)
    ship(*nodes)
    return nodes
