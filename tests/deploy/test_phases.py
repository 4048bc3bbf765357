"""tools/phases goes on after a failure, and reports the CPU time of phases and tests."""

import json
import os
import re
import subprocess
import sys

from support.cluster import REPOSITORY

TOOLS = REPOSITORY / "tools"
# It uses the same CPU time on every machine. Then it waits for the end of its input.
BURN = "import sys, time\nwhile time.process_time() < 0.4: pass\nprint(flush=True)\nsys.stdin.read()\n"
PROCESS_TESTS = """
import subprocess, sys
nodes = []

def test_ended_node():
    subprocess.run([sys.executable, "burn.py"], input=b"")

def test_running_node():
    nodes.append(subprocess.Popen([sys.executable, "burn.py"], stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    nodes[0].stdout.readline()

def test_wrong():
    assert not nodes
"""


def phases(directory, makefile, *args):
    (directory / "Makefile").write_text(makefile)
    (directory / "burn.py").write_text(BURN)
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(REPOSITORY / "tests"), "PYTHON": sys.executable, "CARGO_PKG_NAME": "crate"}
    return subprocess.run([sys.executable, TOOLS / "phases", *args], cwd=directory, env=environment, input="", capture_output=True, text=True, check=False)


def test_every_phase_runs_and_the_summary_names_the_failed_ones(tmp_path):
    makefile = "early late:\n\t@echo $@ broke; false\nbuild:\n\t@echo built\nlast: build\n\t@echo tested\n"
    done = phases(tmp_path, makefile, "+late", "early", "build", "last")
    lines = done.stdout.splitlines()
    assert lines[:4] == ["early broke", "built", "tested", "late broke"]
    assert lines[-3:-1] == ["failed phase: make late", "failed phase: make early"]
    assert done.returncode == 1 and lines[-1].startswith("FAILED")


def test_a_phase_above_its_record_is_reported_and_passes(tmp_path):
    (tmp_path / "record.json").write_text(json.dumps({"phases": {"total": 0.4, "seconds": {"slow": 0.1}}, "tests": {}}))
    done = phases(tmp_path, "slow:\n\t@$(PYTHON) burn.py\n", "--budget", "record.json", "slow")
    assert done.returncode == 0 and re.search(r"100\.0 % +0 s +25\.0 % +slow", done.stdout), done.stdout
    assert json.loads((tmp_path / "target/budget/record.json").read_text())["phases"]["seconds"]["slow"] >= 0.4


def test_the_time_of_a_test_includes_its_processes(tmp_path):
    (tmp_path / "test_nodes.py").write_text(PROCESS_TESTS)
    (tmp_path / "rust-test").write_text('#!/bin/sh\n"$PYTHON" burn.py\nexit 101\n')
    (tmp_path / "rust-test").chmod(0o755)
    makefile = f"e2e:\n\t$(PYTHON) -m pytest -q -n 1 -p support.cpu_time\nunit:\n\t'{TOOLS}/timed-test' ./rust-test --exact module::name\n"
    done = phases(tmp_path, makefile, "--budget", "record.json", "e2e", "unit")
    seconds = json.loads((tmp_path / "target/budget/record.json").read_text())["tests"]["seconds"]
    for name in ("test_nodes.py::test_ended_node", "test_nodes.py::test_running_node", "crate module::name"):
        assert seconds[name] >= 0.3 and f"  {name}\n" in done.stdout
    assert re.findall("failed test: (.*)", done.stdout) == ["test_nodes.py::test_wrong", "crate module::name"]
    assert re.findall("failed phase: make (.*)", done.stdout) == ["e2e", "unit"]


def test_the_summary_names_the_failed_tests_of_a_nested_run(tmp_path):
    makefile = f"outer:\n\t$(PYTHON) '{TOOLS}/phases' unit\nunit:\n\t'{TOOLS}/timed-test' false --exact module::name\n"
    assert phases(tmp_path, makefile, "outer").stdout.splitlines()[-3:-1] == ["failed test: crate module::name", "failed phase: make outer"]


def test_sigterm_ends_the_processes_of_a_phase(tmp_path):
    (tmp_path / "Makefile").write_text("e2e:\n\t@sleep 600 & echo started; wait\n")
    command = [sys.executable, TOOLS / "phases", "e2e"]
    with subprocess.Popen(command, cwd=tmp_path, env={"PATH": os.environ["PATH"]}, stdout=subprocess.PIPE, text=True) as run:
        assert run.stdout.readline() == "started\n"
        run.terminate()
        # The output ends when the last process has closed it.
        assert run.communicate(timeout=60)[0].splitlines()[-1].startswith("FAILED")
