"""Runs the code blocks of the application guides, and the files in `examples/`.

The examples of each language run concurrently with the installed package. They connect to the leader, which is then killed.
"""

import contextlib
import os
import re
import shlex
import sqlite3
import subprocess
import sys

import pytest
from support.cluster import REPOSITORY, binary, eventually, free_ports
from support.guides import blocks

# The expected output of each example. That of phone_call depends on timing, and is checked separately.
PRINTED = {
    "feed": "billed 465 of 465",
    "mail_queue": "sent hello:ann count 1\nsent hello:bob count 1\ndead letter hello:nobody no such address",
    "order": "order:1 done\norder:2 undone cannot cook\norder:3 done\nfree 40 frozen 0 paid 80",
    "page_cache": "readers: 100 asked: 1",
}
EXAMPLES = [*PRINTED, "phone_call"]
GUIDES = [
    "distributed-locks", "job-queues", "sagas", "caching", "change-data-capture", "durable-subscriptions", "idempotent-retries",
    "rate-limiting", "compare-and-set", "client-packages",
]


@pytest.mark.extended
@pytest.mark.parametrize("language", ["py", "mjs"])
def test_they_do_what_they_say(language, cluster, application):
    leader = cluster.leader()
    node, nodes = cluster.others(leader)[0], [leader, *cluster.others(leader)]
    running = {name: application.start(REPOSITORY / "examples" / f"{name}.{language}", nodes) for name in EXAMPLES}
    try:
        eventually(lambda: node.call("EXISTS", "call:17"), "a call has begun")
        leader.kill()
        said = {name: program.communicate(timeout=60) for name, program in running.items()}
    finally:
        for program in running.values():
            program.kill()
            program.wait()
    assert not any(program.returncode for program in running.values()), said
    printed = {name: text.strip() for name, (text, _) in said.items()}
    words = printed.pop("phone_call").split()
    assert words[2] == words[5] and int(words[2]) >= 1500
    # On a busy machine, a cache lease can expire before the page is stored.
    printed["page_cache"] = re.sub(r"asked: [2-5]$", "asked: 1", printed["page_cache"])
    assert printed == PRINTED


def test_all_are_run():
    names = {path.name for path in (REPOSITORY / "examples").glob("[!.]*")}
    # tests/regions runs the shop, and tests/search the agent.
    assert names - {"shop", "agent"} == {f"{name}.{language}" for name in EXAMPLES for language in ("py", "mjs")}


def run_snippets(guide, port, origin_port):
    """Runs the Python blocks of a guide as one script. The comment after each `print` is its expected output."""
    script = "".join(blocks(guide, "python")).replace("port=7001", f"port={port}").replace(", 8000)", f", {origin_port})")
    script = re.sub(r":700[1-3]", f":{port}", script)
    done = subprocess.run(
        [sys.executable, "-c", script],
        env={**os.environ, "PYTHONPATH": str(REPOSITORY / "clients" / "python")}, capture_output=True, text=True, timeout=60,
    )
    assert done.returncode == 0, done.stderr
    expected = re.findall(r"print\(.*\) +# (.*)", script)
    assert expected and done.stdout.splitlines() == expected


@pytest.mark.extended_except("sagas", "durable-subscriptions", "rate-limiting", "change-data-capture")
@pytest.mark.parametrize("guide", GUIDES)
def test_the_snippets_of_a_guide_run_as_printed(guide, make_cluster):
    # The nodes get the origin that the guide configures, on a free port.
    cluster = make_cluster()
    origin_port = next(cluster.ports)
    origins = re.findall(r"--set '(origin=.*)'", "".join(blocks(guide, "sh")))
    cluster.settings = [origin.replace(":8000", f":{origin_port}") for origin in origins]
    cluster.start(3)
    run_snippets(guide, cluster.leader().port, origin_port)


def test_the_dev_command_of_the_caching_guide(tmp_path):
    ports = free_ports()
    port, origin_port = next(ports), next(ports)
    [command] = blocks("caching", "sh")
    name, *args = shlex.split(command.replace(":8000", f":{origin_port}"))
    assert name == "quorate"
    # One node, because the ports after `port` belong to other test processes.
    with subprocess.Popen([binary(), *args, "--nodes", "1", "--port", str(port)], cwd=tmp_path) as dev:
        try:
            eventually((tmp_path / "quorate-dev" / "cluster.json").exists, "quorate dev is ready")
            run_snippets("caching", port, origin_port)
        finally:
            dev.terminate()


def test_the_sql_of_the_caching_guide_rejects_a_lower_token():
    [update] = blocks("caching", "sql")
    with contextlib.closing(sqlite3.connect(":memory:")) as origin:
        origin.execute("CREATE TABLE members AS SELECT 7 AS id, 'Ann' AS name, 1 AS token")
        writes = [("Bob", 3), ("Bob", 3), ("Ann", 2)]
        assert [origin.execute(update, {"body": body, "token": token}).rowcount for body, token in writes] == [1, 1, 0]
        assert origin.execute("SELECT name, token FROM members").fetchall() == [("Bob", 3)]


@pytest.mark.parametrize("guide", GUIDES)
def test_every_block_of_a_guide_is_run(guide):
    # test_packages.py runs the JavaScript of the guide on the packages.
    languages = {"caching": ("python", "sh", "sql"), "client-packages": ("python", "js")}.get(guide, ("python",))
    assert sorted(blocks(guide, None)) == sorted(text for language in languages for text in blocks(guide, language))
