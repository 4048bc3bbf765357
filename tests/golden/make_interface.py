"""Records the names that programs use with a release. tests/upgrade/test_released_interface.py checks that they still exist.

    QUORATE_RELEASED=/path/to/that/quorate .venv/bin/python tests/golden/make_interface.py b60eeed
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from http.client import HTTPConnection

from make import HERE  # isort: skip (it puts tests/ on the path)

from support.cluster import HTTP_OFFSET, Cluster, binary


def flags(program):
    def usage(*subcommand):
        return subprocess.run([program, *subcommand, "--help"], capture_output=True, text=True, check=True).stdout

    subcommands = set(re.findall(r"^  ([a-z-]+)  ", usage().partition("Commands:")[2].partition("\n\n")[0], re.M)) - {"help"}
    return [f"{name}:{flag}" for name in subcommands for flag in re.findall(r"^  (?:-\w,|   ) (--[\w-]+)", usage(name), re.M)]


def metrics(node):
    connection = HTTPConnection(node.host, node.port + HTTP_OFFSET, timeout=30)
    connection.request("GET", "/metrics")
    with connection.getresponse() as response:
        return re.findall(r"^# TYPE (\w+)", response.read().decode(), re.M)


def interface(cluster):
    """Starts a node in the empty `cluster`, and returns its names by kind."""
    node = cluster.add(settings=["shards=1"])
    node.wait_answers()
    return {
        "flags": flags(cluster.program or binary()),
        "commands": [name.decode() for name in node.call("COMMAND", "LIST")],
        "parameters": [name.decode() for name in node.call("CONFIG", "GET", "*")[::2]],
        "info": [name for name in node.info("default") if not name.startswith("errorstat_")],
        "status": list(node.status()),
        "metrics": metrics(node),
    }


def main():
    with tempfile.TemporaryDirectory() as directory, Cluster(directory) as cluster:
        cluster.program = os.environ["QUORATE_RELEASED"]
        names = {kind: " ".join(sorted(names)) for kind, names in interface(cluster).items()}
    assert all(names.values()), names
    (HERE / sys.argv[1] / "interface.json").write_text(json.dumps(names, indent=0) + "\n")


if __name__ == "__main__":
    main()
