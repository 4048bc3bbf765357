"""Makes the archives of a released version (level 6 or later) that tests/upgrade/test_released_patterns.py opens. `make golden` runs it.

    QUORATE_RELEASED=/path/to/that/quorate .venv/bin/python tests/golden/make_patterns.py b60eeed [one|four|spread|shared|groups ...]

| in tests/golden/VERSION/ | holds |
|---|---|
| patterns.tar.xz | the data directory of a node with one shard; crates/server/tests/released.rs replays it, too |
| shards/four.tar.xz, shards/spread.tar.xz | the data directories of a cluster with one log for each shard |
| shards/shared.tar.xz, shards/groups.tar.xz | the same with one log for all shards, and with two groups (from cluster version 7) |
| backups/one.tar.xz, backups/four.tar.xz, backups/shared.tar.xz | two backups and the log around them |
| poisoned/NAME.tar.xz | a data directory on which e05e00e crashes at every start |

Each has a file `facts.json` with what clients saw and held, and the digest that the released binary had at the last entry.
"""

import contextlib
import http.server
import itertools
import os
import re
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

from make import HERE, PORT, digests, pack  # isort: skip (it puts tests/ on the path)

import edge_cases
import patterns
import workflows
from support.backups import last_entry
from support.cluster import PATIENCE, SLOW_ELECTIONS, Cluster, eventually
from support.resp_client import as_map

SETTINGS = ["segment-size=1mb", "write-timeout=60000", "script-steps-max=2000000"]
# Name: archive, number of nodes, settings.
LAYOUTS = {
    "one": ("patterns", 1, ["shards=1"]),
    "four": ("shards/four", 3, ["shards=4"]),
    "spread": ("shards/spread", 4, ["shards=5", "shard-placement=spread"]),
    "shared": ("shards/shared", 3, ["shards=4", "shard-logs=shared"]),
    "groups": ("shards/groups", 6, ["shards=6", "shard-placement=spread", "shard-groups=2"]),
}
# One set for each level at which a test resumes work: in the snapshot, and in the log behind it.
SETS = {"snapshot": ["snapshot-before", "snapshot-after"], "log": ["log-before", "log-after"]}


class Origin(http.server.ThreadingHTTPServer):
    """An HTTP origin on a free loopback port, which keeps what it is sent."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.reply(200 if self.path in self.server.values else 404, self.server.values.get(self.path, b""))

        def do_PUT(self):
            self.server.values[self.path] = self.rfile.read(int(self.headers["Content-Length"]))
            self.reply(204)

        def do_DELETE(self):
            self.server.values.pop(self.path, None)
            self.reply(204)

        def reply(self, status, body=b""):
            self.send_response(status)
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    def __init__(self):
        super().__init__(("127.0.0.1", 0), self.Handler)
        self.values = {}
        self.setting = f"origin=member: http://127.0.0.1:{self.server_port}/m/ write=behind"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


def restore(program, *line):
    """The last entry and the digest that `quorate restore` reaches. It replays the log by the log's own time."""
    done = subprocess.run([program, "restore", *map(str, line)], capture_output=True, text=True, timeout=4 * PATIENCE)
    assert done.returncode == 0, done.stdout + done.stderr
    entry, digest = re.search(r"up to entry (\d+), digest (\w+)", done.stdout).groups()
    return [int(entry), digest]


def host_of(subnet, number):
    """Members know each other by address, so each archive of each release has loopback addresses of its own."""
    return f"127.{128 + int(sys.argv[1], 16) % 127}.{subnet}.{number}"


@contextlib.contextmanager
def released_cluster(subnet, count, settings):
    with tempfile.TemporaryDirectory() as directory, Cluster(directory, [*SETTINGS, *SLOW_ELECTIONS, *settings]) as cluster:
        cluster.program, cluster.ports = os.environ["QUORATE_RELEASED"], itertools.repeat(PORT)
        for number in range(1, count + 1):
            cluster.add(host=host_of(subnet, number)).wait_answers()
        cluster.wait_voters(min(count, 3))
        for line in patterns.USERS:
            eventually(lambda: cluster.nodes[0].call(*line), "the user is created")
        yield cluster


def make_layout(name, subnet, target):
    archive, count, settings = LAYOUTS[name]
    hosts_all = "shard-placement=spread" not in settings
    with released_cluster(subnet, count, settings) as cluster, tempfile.TemporaryDirectory() as saved, contextlib.ExitStack() as running:
        first, last, program, backups = cluster.nodes[0], cluster.nodes[-1], cluster.program, Path(saved) / "backups"
        eventually(lambda: name == "one" or first.status()["slots-to-move"] == 0, "all shards have their slots", timeout=120)
        has_workflows = first.status()["level"] >= 7
        if not hosts_all:
            eventually(lambda: is_spread(first) if name == "spread" else has_groups(first), "the replicas are placed", timeout=120)
        else:
            backup = [program, "backup", "--addr", f"{first.host}:{PORT}", "--to", backups]
            following = running.enter_context(subprocess.Popen([*backup, "--follow"], stdout=subprocess.DEVNULL))
            running.callback(following.kill)
            eventually(lambda: list(backups.glob("*.quorate.zst")), "the first backup is there")
        held = {each: patterns.fill(first, each) for each in [*SETS["snapshot"], "resumed"]}
        flows = {each: workflows.fill(first, each) for each in SETS["snapshot"] if has_workflows}
        for node in cluster.nodes:
            node.call("SAVE", timeout=60)
        if hosts_all:
            subprocess.run(backup, check=True, stdout=subprocess.DEVNULL)
        held |= {each: patterns.fill(last, each) for each in SETS["log"]}
        flows |= {each: workflows.fill(last, each) for each in SETS["log"] if has_workflows}
        # The replies to these depend on sessions, leases, producers and tokens that a later version has to read from the snapshot.
        patterns.resume(last, "resumed", held.pop("resumed"), is_recent=True)
        # That set now has keys that expire.
        last.call("DEL", *last.call("KEYS", f"{patterns.PREFIX}resumed:*"))
        if hosts_all:
            edge_cases.send(last, is_sharded=name != "one")
        facts = {**patterns.look(first), "held": held, "flows": flows, "hosts": [node.host for node in cluster.nodes], "settings": settings}
        if has_workflows and name == "one":
            first.call("CONFIG", "SET", *workflows.HISTORY.split("="))
            facts["history"], facts["settings"] = workflows.write_history(first), [*settings, workflows.HISTORY]
        if hosts_all:
            cluster.assert_digests_equal()
            facts["digest"] = list(first.digest())
            eventually(lambda: last_entry(backups) >= facts["digest"][0], "the log is saved")
        running.close()
        if name == "one":
            facts["digest"], facts["full digest"] = eventually(lambda: digests(first), "no entry between two digests")
        assert not cluster.complaints(), cluster.complaints()
        for node in cluster.nodes:
            node.begin_kill()
        cluster.close()
        if not hosts_all:
            pack(cluster.folder, {**facts, "digest": [None]}, target / f"{archive}.tar.xz")
            return
        pack(cluster.folder, {**facts, "replayed": restore(program, first.folder)}, target / f"{archive}.tar.xz")
        pack(Path(saved), {**facts, "replayed": restore(program, backups)}, target / "backups" / f"{name}.tar.xz")


def is_spread(node):
    holders = [as_map(shard)["nodes"] for shard in node.ask("QUORATE", "SHARDS")][1:]
    return sorted(sum(holders, [])) == sorted([1, 2, 3, 4] * 3)


def has_groups(node):
    groups = {tuple(as_map(shard)["nodes"]) for shard in node.ask("QUORATE", "SHARDS")}
    return sorted(sum(groups, ())) == [1, 2, 3, 4, 5, 6]


def make_poisoned(name, subnet, target):
    with Origin() as origin, released_cluster(subnet, 1, [origin.setting] if name == "origin" else []) as cluster:
        node = cluster.nodes[0]
        held = {"snapshot": patterns.fill(node, "snapshot")}
        node.call("SAVE")
        held["log"] = patterns.fill(node, "log")
        if name == "origin":
            # Level 6 tells the origin of keys that are no strings, too.
            node.call("RELEASE", "member:7", node.call("LOCK", "member:7", 30_000))
            node.call("HSET", "member:8", "name", "Bob")
            node.call("DEL", "member:8")
            node.call("SET", "member:9", "Cy")
            eventually(lambda: "/m/9" in origin.values, "the origin is written")
            poison = ["QADD", "origin:member:", "x"]
        else:
            node.call("XGROUP", "CREATE", "news", "readers", "$", "MKSTREAM")
            poison = ["XREADGROUP", "GROUP", "readers", "c" * (1 << 20), "BLOCK", 10, "STREAMS", "news", ">"]
        facts = {**patterns.look(node), "held": held, "hosts": [node.host], "settings": [], "digest": list(node.digest())}
        with contextlib.suppress(OSError):
            node.call(*poison)
        assert node.process.wait(PATIENCE) != 0
        assert node.launch().process.wait(PATIENCE) != 0, "it crashes again"
        assert node.log().count("panicked at") >= 2, node.log()
        if name == "origin":
            facts["replayed"] = restore(cluster.program, node.folder)
        pack(cluster.folder, facts, target / "poisoned" / f"{name}.tar.xz")


def main():
    version = sys.argv[1]
    makers = [(make_layout, name) for name in LAYOUTS if version != "e05e00e" or name not in ("shared", "groups")]
    makers += [(make_poisoned, name) for name in ("xreadgroup", "origin") if version == "e05e00e"]
    for subnet, (make, name) in enumerate(makers, 1):
        if name in sys.argv[2:] or not sys.argv[2:]:
            make(name, subnet, HERE / version)


if __name__ == "__main__":
    main()
