"""Support for tests in which a request crashes or stalls the nodes."""

import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from support.cluster import Cluster, Node, binary, eventually

# With the bug EntryCrashesProcess and its relatives: a value that is fatal in a command, and an argument that is fatal in a job or
# in a blocked command that is being served.
FATAL = "no node outlives this"
FATAL_WHEN_SERVED = "fatal-when-served"
# With this limit, the script runs for many minutes.
STEPS_MAX = 100_000_000_000
ENDLESS = "redis.call('SET', KEYS[1], 'started') while true do end"


def current_run(node: Node) -> str:
    """The log since the last launch."""
    return str(re.split(r"^--- ", node.log(), flags=re.MULTILINE)[-1])


def named_request(log: str) -> str | None:
    """The ID of the last request at which a node has crashed or was stuck."""
    found: list[str] = re.findall(r"(?:applying|ended at|stuck at) entry [^,\n]*, in request (\S+) \(", log)
    return found[-1] if found else None


def reap(nodes: Sequence[Node]) -> None:
    """Accepts the exit of the nodes that have crashed."""
    for node in nodes:
        if node.process and not node.alive:
            node.dies_with = node.process.returncode


def crash_loop(nodes: Sequence[Node], known: Sequence[str] = ()) -> str:
    """Restarts crashed nodes as a supervisor does, until all have named one request that is not `known`. Returns its ID, with the nodes down."""

    def named_by_all() -> str | None:
        ids = {named_request(node.log()) for node in nodes}
        if len(ids) == 1 and not ids & {None, *known}:
            return ids.pop()
        for node in nodes:
            if not node.alive:
                node.launch()
        return None

    request: str = eventually(named_by_all, "all nodes name the request", timeout=120)
    for node in nodes:
        assert node.process is not None
        node.process.kill()
        node.process.wait()
    reap(nodes)
    return request


def limit_memory(cluster: Cluster, folder: Path, megabytes: int) -> None:
    """Gives the further nodes of a cluster a limit for their data segments. An allocation beyond it ends the node."""
    program = folder / "limited"
    program.write_text(f'#!/bin/sh\nulimit -d {megabytes * 1024}\nexec {shlex.quote(str(binary()))} "$@"\n')
    program.chmod(0o755)
    cluster.program = str(program)
