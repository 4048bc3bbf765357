"""What the tests of backups share."""

import os
import subprocess
import time

from cluster import binary, eventually
from test_health import http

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
