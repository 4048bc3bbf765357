"""`quorate torture --upgrade-from`: a rolling upgrade from the released binary, during faults, breaks no promise."""

import json
import os
import shutil
import subprocess

import pytest
from support.cluster import binary


def version(program):
    return subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout.strip()


@pytest.mark.extended
def test_an_upgrade_during_faults_keeps_every_promise(tmp_path, figures):
    released = os.environ.get("QUORATE_RELEASED") or pytest.skip("needs the released binary: `make upgrade`")
    folder = tmp_path / "run"
    options = ["--upgrade-from", released, "--seconds", "20", "--seed", "1", "--heal-within", "120", "--json", "--keep", str(folder)]
    done = subprocess.run([binary(), "torture", *options], capture_output=True, text=True, timeout=600)
    if "--found" not in subprocess.run([released, "server", "--help"], capture_output=True, text=True, check=True).stdout:
        assert done.returncode != 0 and "cluster version 6 or later" in done.stderr, "the first release has no continuous backups"
        return
    assert done.stdout, done.stderr

    report = json.loads(done.stdout)
    assert done.returncode == 0, report["verdicts"]
    assert {row["verdict"] for row in report["workloads"]} == {"kept"}, report["workloads"]
    assert report["upgrade"]["from_version"] < report["upgrade"]["to_version"], report["upgrade"]
    assert report["faults"]["upgrade"] == 3 and len(report["faults"]) > 3, report["faults"]
    assert [version(link) for link in (folder / "binaries").iterdir()] == [version(binary())] * 3
    figures(upgrade=report["upgrade"], faults=report["faults"])
    shutil.rmtree(folder)
