"""The commands of the README name what to install, before they compile anything."""

import shutil
import subprocess

import pytest
from support.cluster import REPOSITORY

VERSIONS = {"rustc": "rustc 1.100.0-nightly (0 2027-01-01)", "python3": "Python 3.11.2", "node": "v26.0.0"}
OTHERS = ["cargo", "cc", "c++", "npm", "openssl", "git", "apt-get", "redis-cli"]


def run(directory, command, changes):
    """Runs a command on a machine whose programs only print their version. One with the version None is missing."""
    for name, version in (dict.fromkeys(OTHERS, "") | VERSIONS | changes).items():
        if version is not None:
            (directory / name).write_text(f"#!/bin/sh\necho '{version}'\n")
            (directory / name).chmod(0o755)
    return subprocess.run(command, cwd=REPOSITORY, env={"PATH": str(directory)}, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(("purpose", "changes"), [("test", {}), ("cluster", {"node": None, "python3": None, "git": None})])
def test_a_machine_with_the_prerequisites_gets_no_message(tmp_path, purpose, changes):
    done = run(tmp_path, ["tools/prerequisites", purpose], changes)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_cluster_starts_without_a_client(tmp_path):
    done = run(tmp_path, ["tools/prerequisites", "cluster"], {"redis-cli": None})
    assert done.returncode == 0 and "redis-tools" in done.stderr


@pytest.mark.parametrize(
    ("target", "changes", "named"),
    [
        ("cluster", {"cargo": None, "c++": None}, ["rustup.rs", "C++17"]),
        ("cluster", {"rustc": "rustc 1.63.0"}, ["found rustc 1.63.0"]),
        ("demo", {"cc": None}, ["build-essential"]),
        ("build", {"cc": None}, ["build-essential"]),
        ("dist", {"python3": None}, ["Python 3"]),
        ("test", {"python3": "Python 3.9.2", "node": "v24.3.1"}, ["Python 3.11", "Node.js 26"]),
        ("test-extended", {"python3": None, "npm": None}, ["Python 3.11", "npm"]),
    ],
)
def test_everything_that_is_missing_is_named_first(tmp_path, target, changes, named):
    done = run(tmp_path, [shutil.which("make"), target], changes)
    assert done.returncode != 0 and done.stdout == ""
    missing = [line for line in done.stderr.splitlines() if line.startswith("missing: ")]
    assert all(name in line for name, line in zip(named, missing, strict=True))
