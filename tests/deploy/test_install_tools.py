"""tools/install-tools says what it will install, needs no root, and writes only into the checkout."""

import os
import shutil
import subprocess
import sys

import pytest
from support.cluster import REPOSITORY

NEEDED = "bash sh dirname id mkdir cat chmod rm cc dpkg-deb tar".split()
PRESENT = "cargo python3 node npm redis-server redis-cli redis-benchmark haproxy curl ip tc keepalived chromium".split()
# Stands in for apt-get: notes its arguments, and "downloads" one package into the cache that its configuration names.
APT_GET = """#!/bin/bash
echo "$*" >>"$HOME/calls"
[[ $(cat "$2") =~ Dir::Cache\\ \\"([^\\"]*) ]] && cat "$HOME/package.deb" >"${BASH_REMATCH[1]}/archives/package.deb"
"""

pytestmark = pytest.mark.skipif(shutil.which("dpkg-deb") is None, reason="only Debian has its packages")


def write_program(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


@pytest.fixture
def machine(tmp_path):
    """A home directory and a checkout, on a machine that lacks only promtool."""
    for name in PRESENT:
        write_program(tmp_path / "bin" / name, "#!/bin/sh\n")
    for name in NEEDED:
        (tmp_path / "bin" / name).symlink_to(shutil.which(name))
    write_program(tmp_path / "bin" / "apt-get", APT_GET)
    write_program(tmp_path / "package" / "usr" / "bin" / "promtool", '#!/bin/sh\necho "unpacked $1"\n')
    write_program(tmp_path / "package" / "DEBIAN" / "postinst", "#!/bin/sh\nexit 1\n")
    (tmp_path / "package" / "DEBIAN" / "control").write_text("Package: p0\nVersion: 1\nArchitecture: all\nMaintainer: m\nDescription: d\n")
    subprocess.run(["dpkg-deb", "--build", tmp_path / "package", tmp_path / "package.deb"], check=True, capture_output=True)
    write_program(tmp_path / "a checkout" / ".venv" / "bin" / "pytest", "")
    write_program(tmp_path / "a checkout" / ".tools" / "bin" / "phpredis", "")
    (tmp_path / "a checkout" / ".tools" / "redis-py-4.6" / "redis").mkdir(parents=True)
    write_program(tmp_path / "a checkout" / "tools" / "install-tools", (REPOSITORY / "tools" / "install-tools").read_text())
    write_program(tmp_path / "a checkout" / "tools" / "prerequisites", "#!/bin/sh\n")
    return tmp_path


def install(machine, *args):
    environment = {"PATH": str(machine / "bin"), "HOME": str(machine)}
    done = subprocess.run([machine / "a checkout" / "tools" / "install-tools", *args], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_a_dry_run_names_what_is_missing_and_changes_nothing(machine):
    before = set(machine.rglob("*"))
    assert install(machine, "--dry-run") == "to install: promtool, unpacked from the distribution's packages into .tools/debian\n"
    assert set(machine.rglob("*")) == before


def test_a_package_is_unpacked_into_the_checkout_and_not_installed(machine):
    before = set(machine.rglob("*"))
    assert "to install: promtool" in install(machine)
    update, download = (machine / "calls").read_text().splitlines()
    assert update.endswith(" update") and "--download-only" in download and download.endswith(" prometheus")
    tools = machine / "a checkout" / ".tools"
    assert {path for path in set(machine.rglob("*")) - before if not path.is_relative_to(tools)} == {machine / "calls"}
    assert install(machine) == "", "nothing is missing any more"
    os.rename(machine / "a checkout", machine / "moved")
    assert subprocess.run([machine / "moved" / ".tools" / "bin" / "promtool", "x"], capture_output=True, text=True).stdout == "unpacked x\n"


def test_required_tools_need_micromamba(machine):
    environment = {"PATH": str(machine / "bin"), "REQUIRE_TOOLS": "1"}
    done = subprocess.run([machine / "a checkout" / "tools" / "install-tools", "--dry-run"], env=environment, capture_output=True, text=True)
    assert done.returncode == 1 and "micromamba is not installed" in done.stderr


def test_actionlint_comes_from_conda_forge_unless_the_machine_has_it(machine):
    write_program(machine / "bin" / "micromamba", "#!/bin/sh\n")
    assert "to install: actionlint, from conda-forge" in install(machine, "--dry-run")
    write_program(machine / "bin" / "actionlint", "#!/bin/sh\n")
    assert "actionlint" not in install(machine, "--dry-run")


def test_the_control_plane_is_installed_only_on_request(machine):
    write_program(machine / "bin" / "micromamba", "#!/bin/sh\n")
    assert "Kubernetes" not in install(machine, "--dry-run")
    assert "to install: the control plane of Kubernetes and etcd, from conda-forge" in install(machine, "--dry-run", "kubernetes")


SKIPPING_TESTS = """
import pytest

@pytest.mark.skipif(True, reason="run tools/install-tools")
def test_marked(): pass

def test_called(): pytest.skip("run tools/install-tools")

def test_other_reason(): pytest.skip("needs root")
"""


@pytest.mark.parametrize(("required", "code", "summary"), [("", 0, "3 skipped"), ("1", 1, "1 failed, 1 skipped, 1 error")])
def test_a_skip_for_a_required_tool_fails(tmp_path, required, code, summary):
    (tmp_path / "test_skips.py").write_text(SKIPPING_TESTS)
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": os.pathsep.join(sys.path), "REQUIRE_TOOLS": required}
    shutil.copy(REPOSITORY / "tests" / "conftest.py", tmp_path)
    done = subprocess.run([sys.executable, "-m", "pytest", "-q"], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == code and summary in done.stdout, done.stdout + done.stderr
