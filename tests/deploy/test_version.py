"""deploy/version keeps the copies of the version equal to the one in Cargo.toml."""

import json
import re
import runpy
import shutil
import subprocess
import sys
import tomllib

import pytest
import yaml
from support.cluster import REPOSITORY

FILES = sorted({name for name, _ in runpy.run_path(REPOSITORY / "deploy" / "version")["COPIES"]})


@pytest.fixture
def checkout(tmp_path):
    for name in [*FILES, "deploy/version"]:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(REPOSITORY / name, tmp_path / name)
    (tmp_path / "Cargo.toml").write_text('[workspace.package]\nversion = "98.76.5"\n')
    return tmp_path


def version(checkout, *options):
    return subprocess.run([sys.executable, checkout / "deploy" / "version", *options], capture_output=True, text=True)


def test_a_new_version_is_reported_and_then_written_everywhere(checkout):
    assert version(checkout).stdout == "98.76.5\n"
    check = version(checkout, "--check")
    assert check.returncode == 1 and all(name in check.stderr for name in FILES)
    assert all((checkout / name).read_text() == (REPOSITORY / name).read_text() for name in FILES)

    assert version(checkout, "--write").returncode == 0
    assert version(checkout, "--check").returncode == 0
    chart = yaml.safe_load((checkout / "deploy/helm/quorate/Chart.yaml").read_text())
    lock = json.loads((checkout / "package-lock.json").read_text())
    copies = {
        chart["version"],
        chart["appVersion"],
        lock["version"],
        lock["packages"].pop("")["version"],
        json.loads((checkout / "package.json").read_text())["version"],
        tomllib.loads((checkout / "clients/python/pyproject.toml").read_text())["project"]["version"],
        re.search(r'image\.version="(.*)"', (checkout / "deploy/container/Dockerfile").read_text())[1],
    }
    assert copies == {"98.76.5"}
    assert lock["packages"].items() <= json.loads((REPOSITORY / "package-lock.json").read_text())["packages"].items(), "dependencies are unchanged"


def test_a_copy_that_cannot_be_found_is_an_error(checkout):
    (checkout / "package.json").write_text("{}")
    done = version(checkout, "--write")
    assert done.returncode == 1 and "package.json has 0 matches" in done.stderr


def test_a_pre_release_is_refused(checkout):
    (checkout / "Cargo.toml").write_text('[workspace.package]\nversion = "1.0.0-rc.1"\n')
    done = version(checkout)
    assert done.returncode == 1 and "MAJOR.MINOR.PATCH" in done.stderr
