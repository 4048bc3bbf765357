"""Runs the code blocks of the guides on workers. The comment after each `print` or `console.log` is its expected output."""

import os
import re
import shlex
import subprocess
import sys

import pytest
from support.guides import blocks

WORKERS, MIGRATING = "workers", "migrating-from-celery-and-bullmq"
SUFFIXES = {"python": "py", "js": "mjs"}


def blocks_for(guide, language, node):
    return [block.replace(":7001", f":{node.port}") for block in blocks(guide, language)]


def check_output(application, path, script):
    path.write_text(script)
    out, errors = application.start(path, []).communicate(timeout=60)
    assert out.splitlines() == re.findall(r"(?:print|console\.log)\(.* +(?:#|//) (.*)", script) != [], errors


@pytest.mark.parametrize("language", SUFFIXES)
def test_the_worker_command_runs_the_tasks_of_the_guide(language, make_cluster, application, tmp_path):
    module, producer = blocks_for(WORKERS, language, make_cluster().start(1).nodes[0])
    (application.directory / f"tasks.{SUFFIXES[language]}").write_text(module)
    [commands] = blocks(WORKERS, "sh")
    line = dict(zip(SUFFIXES, commands.splitlines(), strict=True))[language]
    command = [sys.executable if word == "python" else word for word in shlex.split(line)]
    environment = os.environ | {"PYTHONPATH": str(application.directory / "site")}
    with subprocess.Popen(command, cwd=application.directory, env=environment) as worker:
        try:
            check_output(application, tmp_path / f"workers_guide.{SUFFIXES[language]}", producer)
        finally:
            worker.kill()


@pytest.mark.extended
@pytest.mark.parametrize("language", SUFFIXES)
def test_the_migration_guide_runs_as_printed(language, make_cluster, application, tmp_path):
    script = "".join(blocks_for(MIGRATING, language, make_cluster().start(1).nodes[0]))
    check_output(application, tmp_path / f"migration_guide.{SUFFIXES[language]}", script)


@pytest.mark.parametrize(("guide", "languages"), [(WORKERS, [*SUFFIXES, "sh"]), (MIGRATING, SUFFIXES)])
def test_every_block_is_run(guide, languages):
    assert len(blocks(guide, None)) == sum(len(blocks(guide, language)) for language in languages)
