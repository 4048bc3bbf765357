"""The client packages, installed outside the checkout: their workers under failures, the Node.js scenarios, and the guide."""

import re
import signal
from pathlib import Path

import pytest
from support.cluster import eventually
from support.guides import blocks

PROGRAMS = Path(__file__).parent / "programs"
WORKERS = {"sync": ("worker.py", "sync"), "asyncio": ("worker.py", "asyncio"), "node": ("worker.mjs",)}


def field(reply, name):
    return reply[reply.index(name.encode()) + 1]


@pytest.mark.extended
@pytest.mark.parametrize("flavor", WORKERS)
def test_each_job_takes_effect_once_although_a_worker_and_its_leader_are_killed(flavor, cluster, application):
    leader = cluster.leader()
    node, nodes = cluster.others(leader)[0], [leader, *cluster.others(leader)]
    program, *args = WORKERS[flavor]

    def add(ids, data="null"):
        with node.connect() as client:
            client.pipeline([["QADD", "work", data, "ID", job_id] for job_id in ids])
        return {job_id.encode(): b"1" for job_id in ids}

    def done():
        reply = node.call("HGETALL", "done")
        return dict(zip(reply[::2], reply[1::2]))

    expected = add(["hang"], '"hang"')
    first = application.start(PROGRAMS / program, nodes, *args)
    eventually(lambda: field(node.call("QINFO", "work", "ID", "hang"), "progress"), "the first worker has a job that never ends")
    second = application.start(PROGRAMS / program, nodes, *args)
    expected |= add([f"a{n}" for n in range(120)])
    eventually(lambda: len(done()) > 20, "jobs are running")
    leader.kill()
    first.kill()
    cluster.leader(not_=leader)
    eventually(lambda: done().keys() == expected.keys(), "all jobs are done", timeout=60)
    assert done() == expected

    # After SIGTERM, every job is either done or waiting.
    add([f"b{n}" for n in range(200)])
    eventually(lambda: len(done()) > len(expected), "jobs are running again")
    second.send_signal(signal.SIGTERM)
    assert second.wait(30) == 0, second.stderr.read()
    counts = node.call("QINFO", "work")
    assert (field(counts, "taken"), field(counts, "waiting") + len(done()), set(done().values())) == (0, len(expected) + 200, {b"1"})


def test_the_scenarios_of_the_node_package(make_cluster, application):
    scenarios = application.start(PROGRAMS / "scenarios.mjs", make_cluster().start(1).nodes)
    out, errors = scenarios.communicate(timeout=60)
    assert (scenarios.returncode, errors) == (0, "") and out.endswith("all passed\n"), out + errors


def test_the_javascript_of_the_guide_runs_as_printed(make_cluster, application, tmp_path):
    script = re.sub(r":700[1-3]", f":{make_cluster().start(1).nodes[0].port}", "".join(blocks("client-packages", "js")))
    (tmp_path / "guide.mjs").write_text(script + "db.disconnect();\n")
    out, errors = application.start(tmp_path / "guide.mjs", []).communicate(timeout=60)
    assert out.splitlines() == re.findall(r"console\.log\(.*; +// (.*)", script) != [], errors


def test_the_installed_packages_have_their_types_and_nothing_else(application):
    package = application.directory / "node_modules" / "quorate"
    assert (application.directory / "site" / "quorate" / "py.typed").exists()
    assert not package.is_symlink() and (package / "clients" / "javascript" / "types" / "index.d.mts").exists()
    assert {path.name for path in package.iterdir()} == {"LICENSE", "README.md", "clients", "package.json"}
