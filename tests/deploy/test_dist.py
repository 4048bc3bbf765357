"""Each artifact of `make dist` is installed into a temporary directory outside the checkout, and used there.

The artifacts are built from the binary under test, unless QUORATE_DIST names a directory that has them.
"""

import importlib.metadata
import os
import platform
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import time
import tomllib
import zipfile
from pathlib import Path

import pytest
import yaml
from support.cluster import PATIENCE, REPOSITORY, Cluster, binary, eventually, free_ports

VERSION = tomllib.loads((REPOSITORY / "Cargo.toml").read_text())["workspace"]["package"]["version"]
ARCHIVE = f"quorate-{VERSION}-linux-{platform.machine()}"
CHART, NPM, WHEEL = f"quorate-chart-{VERSION}.tgz", f"quorate-npm-{VERSION}.tgz", f"quorate-{VERSION}-py3-none-any.whl"
# The last release whose package has the version 0.1.0.
OLD_RELEASE = "b60eeed"
EPOCH = 1_700_000_000
HAS_DPKG = shutil.which("dpkg-shlibdeps") is not None
needs_dpkg = pytest.mark.skipif(not HAS_DPKG, reason="the Debian packages need dpkg-dev")
needs_gdb = pytest.mark.skipif(shutil.which("gdb") is None, reason="gdb is not installed")

# A stand-in for the binary that has line tables, unlike the debug build, and is packaged in a moment.
SMALL_PROGRAM = r"""#include <stdio.h>
#include <string.h>
int main(int count, char **words) {
    if (count == 2 && !strcmp(words[1], "--version")) puts("quorate " VERSION " (abc)");
    return 0;
}
"""
TASKS_PY = """
import os, quorate
mail = quorate.Queue(quorate.connect(os.environ["ADDRESS"], decode_responses=True), "python")

@mail.task
def greet(job):
    return f"hello {job.data}"
"""
TASKS_MJS = """
import { Queue, connect } from "quorate";
export const db = await connect([process.env.ADDRESS]);
export const greet = new Queue(db, "node").task("greet", (job) => `hello ${job.data}`);
"""


def attempt(*line, env=None, **options):
    # The variables of an outer make or of a developer's shell must not reach an installed artifact.
    inherited = {name: value for name, value in os.environ.items() if name not in ("MAKEFLAGS", "PYTHONPATH", "NODE_PATH", "DEBUGINFOD_URLS")}
    # readelf prints the checksum of a debug link as raw bytes.
    options |= {"env": inherited | (env or {}), "stdin": subprocess.DEVNULL, "errors": "replace"}
    return subprocess.run([str(word) for word in line], capture_output=True, text=True, **options)


def run(*line, **options):
    done = attempt(*line, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def make_dist(program, directory, parts="", *, checkout=REPOSITORY, env=None, **options):
    env = {"DIST_FAST": "1", "SOURCE_DATE_EPOCH": str(EPOCH)} | (env or {})
    return attempt("make", "-C", checkout, "dist", f"BINARY={program}", f"DIST={directory}", f"PARTS={parts}", env=env, **options)


def built(program, directory, *parts, **options):
    done = make_dist(program, directory, *parts, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return directory


def small_program(directory, *flags, version=VERSION):
    (directory / "small.c").write_text(SMALL_PROGRAM)
    run("cc", "-g", "-Wl,--build-id", f'-DVERSION="{version}"', *flags, "-o", "small", "small.c", cwd=directory)
    return directory / "small"


def deb(directory, name="quorate"):
    return directory / f"{name}_{VERSION}_{run('dpkg', '--print-architecture').strip()}.deb"


def unpack(archive, prefix):
    prefix.mkdir(exist_ok=True)
    run("tar", "-xzf", archive, "-C", prefix, "--strip-components=1", "--no-overwrite-dir")
    return prefix / "bin" / "quorate"


def build_id(program):
    return re.search(r"Build ID: (\w+)", run("readelf", "--notes", program, env={"LC_ALL": "C"}))[1]


@pytest.fixture(scope="module")
def scratch(tmp_path_factory):
    directory = tmp_path_factory.mktemp("dist")
    yield directory
    shutil.rmtree(directory)


@pytest.fixture
def home(scratch, request):
    """Like tmp_path, but its copies of the binary are removed."""
    directory = scratch / re.sub(r"\W", "_", request.node.name)[:30]
    directory.mkdir()
    yield directory
    shutil.rmtree(directory)


@pytest.fixture(scope="module")
def dist(scratch):
    given = os.environ.get("QUORATE_DIST")
    return Path(given).resolve() if given else built(Path(binary()).resolve(), scratch / "dist")


@pytest.fixture(scope="module")
def small_dist(scratch):
    return built(small_program(scratch), scratch / "small-dist", "archive deb" if HAS_DPKG else "archive")


@pytest.fixture(scope="module")
def node(dist, scratch):
    """A node that runs the binary of the archive."""
    with Cluster(scratch / "cluster") as cluster:
        cluster.folder.mkdir()
        cluster.program = str(unpack(dist / f"{ARCHIVE}.tar.gz", scratch / "prefix"))
        yield cluster.start(1).nodes[0]


def test_the_checksums_cover_every_artifact(dist):
    expected = {f"{ARCHIVE}.tar.gz", f"{ARCHIVE}-debug.tar.gz", CHART, NPM, WHEEL}
    if HAS_DPKG:
        expected |= {deb(dist).name, deb(dist, "quorate-dbgsym").name}
    assert set(run("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=dist, env={"LC_ALL": "C"}).splitlines()) == {f"{name}: OK" for name in expected}
    assert {path.name for path in dist.iterdir()} == expected | {"SHA256SUMS"}


def test_the_archive_has_a_stripped_binary_that_serves(node):
    prefix = Path(node.program).parent.parent
    assert run(node.program, "--version", cwd="/").split()[:2] == ["quorate", VERSION]
    assert not re.search(r"\.symtab|\.debug_(info|line)", run("readelf", "--section-headers", "--wide", node.program))
    assert node.call("SET", "greeting", "hello")
    node.kill()
    node.restart()
    eventually(lambda: node.call("GET", "greeting") == b"hello", "the restarted node has the key")
    assert f"quorate_version:{VERSION}\r\n".encode() in node.call("INFO", "server")
    for name in ("man/man1/quorate-server.1.gz", "bash-completion/completions/quorate", "zsh/site-functions/_quorate", "doc/quorate/LICENSE"):
        assert (prefix / "share" / name).stat().st_size > 0
    notices = run("zcat", prefix / "share/doc/quorate/THIRD-PARTY-LICENSES.gz")
    assert "\nopenraft " in notices and "Lua.org" in notices and "\nproptest " not in notices


def assert_has_documentation(share):
    manual = share / "doc" / "quorate"
    pages = [path.relative_to(REPOSITORY) for path in (REPOSITORY / "docs").rglob("*") if path.is_file()]
    assert pages and [page for page in pages if not (manual / page).is_file()] == []
    for name in ("prometheus/alerts.yml", "grafana/quorate.json"):
        assert (share / "quorate" / name).read_bytes() == (REPOSITORY / "deploy" / name).read_bytes()
    # An operator has no checkout, so these links must work in the package.
    for page in (manual / "docs" / "operations").rglob("*.md"):
        links = re.findall(r"\]\(([^):#]+)(?:#[^)]*)?\)", page.read_text())
        assert [link for link in links if not (page.parent / link).exists()] == [], page


def test_the_archive_has_the_manual_the_alerts_and_the_dashboard(dist, home):
    unpack(dist / f"{ARCHIVE}.tar.gz", home)
    assert_has_documentation(home / "share")


@needs_dpkg
def test_the_debian_package_has_the_manual_the_alerts_and_the_dashboard(dist, home):
    run("dpkg-deb", "--extract", deb(dist), home)
    assert_has_documentation(home / "usr/share")


def test_the_image_has_the_manual_the_alerts_and_the_dashboard(tmp_path):
    """Executes the two instructions of the Dockerfile that install them."""
    recipe = (REPOSITORY / "deploy/container/Dockerfile").read_text()
    script, staged = re.search(r"(?m)^RUN (deploy/documentation) (\S+)$", recipe).groups()
    run(REPOSITORY / script, staged, cwd=tmp_path)
    destination = re.search(rf"(?m)^COPY --from=build /source/{staged}/ /(\S+)$", recipe.rpartition("\nFROM ")[2])[1]
    shutil.copytree(tmp_path / staged, tmp_path / "image" / destination)
    assert_has_documentation(tmp_path / "image/usr/share")


@pytest.mark.extended
def test_the_debug_archive_has_the_symbols_of_the_binary(dist, home):
    program = unpack(dist / f"{ARCHIVE}.tar.gz", home)
    unpack(dist / f"{ARCHIVE}-debug.tar.gz", home)
    symbols = home / "bin" / ".debug" / "quorate.debug"
    assert build_id(symbols) == build_id(program)
    assert "quorate.debug" in run("readelf", "--string-dump=.gnu_debuglink", program)
    assert re.search(r" T main$", run("nm", "--extern-only", "--no-sort", symbols), re.MULTILINE)


@pytest.mark.extended
def test_addr2line_follows_the_debug_link(small_dist, scratch, home):
    address = re.search(r"^(\w+) T main$", run("nm", scratch / "small"), re.MULTILINE)[1]
    program = unpack(small_dist / f"{ARCHIVE}.tar.gz", home)
    assert run("addr2line", "-e", program, address).startswith("??")
    unpack(small_dist / f"{ARCHIVE}-debug.tar.gz", home)
    assert run("addr2line", "-e", program, address).endswith("/small.c:3\n")


@pytest.mark.extended
@needs_dpkg
@needs_gdb
def test_gdb_finds_the_symbols_by_the_build_id(small_dist, home):
    def main_line():
        line = ["gdb", "-nx", "-batch", "-iex", f"set debug-file-directory {home}/usr/lib/debug", "-ex", "info line main", home / "usr/bin/quorate"]
        return attempt(*line, env={"LC_ALL": "C"}).stdout

    run("dpkg-deb", "--extract", deb(small_dist), home)
    assert "small.c" not in main_line()
    run("dpkg-deb", "--extract", deb(small_dist, "quorate-dbgsym"), home)
    assert 'Line 3 of "small.c"' in main_line()


class DebianRoot:
    """A root directory with its own dpkg database. The commands with which the package scripts would change the machine only record their calls."""

    def __init__(self, home):
        self.path, self.calls, self.programs = home / "root", home / "calls", home / "programs"
        self.programs.mkdir()
        for name in ("adduser", "install", "systemctl"):
            (self.programs / name).write_text(f'#!/bin/sh\necho {name} "$@" >>"{self.calls}"\n')
            (self.programs / name).chmod(0o755)
        database = self.path / "var/lib/dpkg"
        for name in ("info", "updates"):
            (database / name).mkdir(parents=True)
        # dpkg checks the dependencies against the library versions of this machine.
        libraries = run("dpkg-query", "--show", "--showformat=${Package} ${Version}\n", "libc6", "libgcc-s1", "libstdc++6")
        versions = dict(map(str.split, libraries.splitlines())) | {"adduser": "1", "ca-certificates": "1"}
        entry = "Package: {}\nStatus: install ok installed\nVersion: {}\nArchitecture: all\nMaintainer: m\nDescription: d\n\n"
        (database / "status").write_text("".join(entry.format(*package) for package in versions.items()))

    def dpkg(self, *arguments):
        options = [f"--root={self.path}", f"--log={self.path}/dpkg.log", "--force-not-root", "--force-script-chrootless", "--force-unsafe-io"]
        # The machine's dpkg.cfg may omit manual pages, or answer questions about configuration files.
        options += ["--path-include=*", "--refuse-confold,confnew,confdef"]
        return run("dpkg", *options, *arguments, env={"PATH": f"{self.programs}:{os.environ['PATH']}"})


def assert_reports_readiness(line, directory):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(directory / "notify"))
        manager.settimeout(PATIENCE)
        with subprocess.Popen(line, env={"NOTIFY_SOCKET": str(directory / "notify")}, cwd="/") as process:
            try:
                assert manager.recv(100) == b"READY=1"
                process.terminate()
                assert manager.recv(100) == b"STOPPING=1"
                assert process.wait(PATIENCE) == 0
            finally:
                process.kill()


@needs_dpkg
def test_the_debian_packages_install_serve_and_are_removed(dist, home):
    root = DebianRoot(home)
    root.dpkg("--install", deb(dist), deb(dist, "quorate-dbgsym"))
    assert root.dpkg("--verify", "quorate", "quorate-dbgsym") == ""
    assert "adduser" in root.calls.read_text()
    program = root.path / "usr/bin/quorate"
    assert run(program, "--version", cwd="/").split()[1] == run("dpkg-deb", "--field", deb(dist), "Version").strip() == VERSION
    identifier = build_id(program)
    assert build_id(root.path / f"usr/lib/debug/.build-id/{identifier[:2]}/{identifier[2:]}.debug") == identifier
    assert {"quorate.1.gz", "quorate-server.1.gz", "quorate-recover.1.gz"} <= {page.name for page in (root.path / "usr/share/man/man1").iterdir()}
    assert "_quorate" in (root.path / "usr/share/bash-completion/completions/quorate").read_text()

    settings = (root.path / "etc/quorate/quorate.toml").read_text().replace("6379", str(next(free_ports())))
    (home / "quorate.toml").write_text(settings.replace("/var/lib/quorate", str(home / "data")))
    assert_reports_readiness([program, "server", "--config", home / "quorate.toml", "--found"], home)

    root.dpkg("--purge", "quorate-dbgsym", "quorate")
    assert not (root.path / "usr").exists() and not (root.path / "etc").exists()


@needs_dpkg
def test_the_debian_package_depends_on_the_libraries_of_its_binary(dist, node):
    depends = run("dpkg-deb", "--field", deb(dist), "Depends")
    needed = run("readelf", "--dynamic", "--version-info", "--wide", node.program)
    newest = max(int(minor) for minor in re.findall(r"Name: GLIBC_2\.(\d+)", needed))
    assert int(re.search(r"libc6 \(>= 2\.(\d+)", depends)[1]) >= newest
    assert "libstdc++.so.6" in needed and "libstdc++6 (>= " in depends
    assert "ca-certificates" in depends


@needs_dpkg
def test_the_debian_package_upgrades_0_1_0_without_a_question_or_a_restart(dist, home):
    old = home / "old"
    for source, target in {
        "deb/postinst": "DEBIAN/postinst",
        "deb/prerm": "DEBIAN/prerm",
        "deb/quorate.toml": "etc/quorate/quorate.toml",
        "quorate.service": "lib/systemd/system/quorate.service",
    }.items():
        shown = attempt("git", "show", f"{OLD_RELEASE}:deploy/{source}", cwd=REPOSITORY)
        if shown.returncode != 0:
            pytest.skip(f"this checkout lacks the commit {OLD_RELEASE}")
        (old / target).parent.mkdir(parents=True, exist_ok=True)
        (old / target).write_text(shown.stdout)
        (old / target).chmod(0o755)
    (old / "DEBIAN").chmod(0o755)
    (old / "usr/bin").mkdir(parents=True)
    (old / "usr/bin/quorate").write_text("the old binary")
    (old / "DEBIAN/conffiles").write_text("/etc/quorate/quorate.toml\n")
    architecture = run("dpkg", "--print-architecture").strip()
    (old / "DEBIAN/control").write_text(f"Package: quorate\nVersion: 0.1.0\nArchitecture: {architecture}\nMaintainer: m\nDescription: d\n")
    run("dpkg-deb", "--root-owner-group", "--build", old, home / "old.deb")

    root = DebianRoot(home)
    root.dpkg("--install", home / "old.deb")
    configuration = root.path / "etc/quorate/quorate.toml"
    edited = configuration.read_text() + 'join = "10.0.0.1:6379"\n'
    configuration.write_text(edited)
    root.calls.write_text("")
    root.dpkg("--refuse-downgrade", "--install", deb(dist))
    assert run(root.path / "usr/bin/quorate", "--version").split()[1] == VERSION
    assert configuration.read_text() == edited
    assert set(re.findall(r"^systemctl (.*)", root.calls.read_text(), re.MULTILINE)) <= {"daemon-reload"}


@pytest.mark.skipif(shutil.which("helm") is None, reason="no helm: tools/install-tools gets it with micromamba")
def test_the_chart_renders_the_image_of_this_version(dist, home):
    shutil.copy(dist / CHART, home)
    options = {"cwd": home, "env": {"HOME": str(home)}}
    chart = yaml.safe_load(run("helm", "show", "chart", CHART, **options))
    assert (chart["name"], chart["version"], chart["appVersion"]) == ("quorate", VERSION, VERSION)
    run("helm", "lint", "--strict", CHART, **options)
    objects = yaml.safe_load_all(run("helm", "template", "shop", CHART, **options))
    (nodes,) = (found for found in objects if found and found["kind"] == "StatefulSet")
    assert nodes["spec"]["template"]["spec"]["containers"][0]["image"] == f"quorate:{VERSION}"


def job_result(worker, submit, node, directory):
    """Runs the command `submit` while the command `worker` runs, and returns its output."""
    address = {"ADDRESS": f"{node.host}:{node.port}"}
    with subprocess.Popen(worker, cwd=directory, env={"PATH": os.environ["PATH"]} | address) as process:
        try:
            return run(*submit, cwd=directory, env=address, timeout=4 * PATIENCE)
        finally:
            process.kill()


@pytest.mark.extended
def test_the_wheel_runs_a_job(dist, node, home):
    run(sys.executable, "-m", "venv", "--without-pip", home / "venv")
    python = home / "venv/bin/python"
    # pip finds the dependencies installed, and needs no registry. Before Python 3.11.3, redis-py requires async_timeout.
    (site,) = home.glob("venv/lib/python*/site-packages")
    for package in ["redis", "async_timeout"] if sys.version_info < (3, 11, 3) else ["redis"]:
        installed = importlib.metadata.distribution(package)
        for name in (package, f"{package}-{installed.version}.dist-info"):
            (site / name).symlink_to(installed.locate_file(name))
    run(sys.executable, "-m", "pip", "--python", python, "install", "--no-index", "--no-compile", "--no-cache-dir", dist / WHEEL)
    assert (site / "quorate/py.typed").exists() and list(site.glob(f"quorate-{VERSION}.dist-info/**/LICENSE"))
    (home / "tasks.py").write_text(TASKS_PY)
    submit = f"import tasks; print(tasks.greet.submit('ann').result(timeout={2 * PATIENCE}))"
    assert job_result([home / "venv/bin/quorate-worker", "tasks"], [python, "-c", submit], node, home) == "hello ann\n"


@pytest.mark.extended
def test_the_npm_archive_runs_a_job(dist, node, home):
    (home / "package.json").write_text("{}")
    run("npm", "install", "--offline", "--legacy-peer-deps", "--no-audit", "--no-fund", "--cache", home / "cache", dist / NPM, cwd=home)
    (home / "node_modules/ioredis").symlink_to(REPOSITORY / "node_modules/ioredis")
    required = "console.log(require('quorate/package.json').version, typeof require('quorate').connect)"
    assert run("node", "-e", required, cwd=home) == f"{VERSION} function\n"
    assert (home / "node_modules/quorate/clients/javascript/types/index.d.mts").exists()
    (home / "tasks.mjs").write_text(TASKS_MJS)
    (home / "submit.mjs").write_text(
        'import { db, greet } from "./tasks.mjs";\nconsole.log(await (await greet.submit("ann")).result());\ndb.disconnect();\n'
    )
    assert job_result([home / "node_modules/.bin/quorate-worker", "tasks.mjs"], ["node", "submit.mjs"], node, home) == "hello ann\n"


@pytest.mark.extended
def test_the_same_binary_and_sources_give_the_same_artifacts(home):
    program = small_program(home)
    sources = ["Makefile", "Cargo.toml", "LICENSE", "README.md", "package.json", "package-lock.json", "deploy", "clients", "Cargo.lock", "crates", "vendor"]
    sources += ["docs", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"]
    checksums = []
    # The second checkout has other file modes and file times.
    for source, name, umask, zone in ((REPOSITORY, "first", 0o022, "UTC0"), (home / "first", "second", 0o077, "JST-9")):
        (home / name).mkdir()
        run("cp", "-R", *sources, home / name, cwd=source, umask=umask)
        run("find", home / name, "-exec", "touch", f"--date=@{EPOCH + umask * 1000}", "{}", "+")
        (home / name / ".venv").symlink_to(sys.prefix)
        built(program, home / name / "dist", checkout=home / name, env={"TZ": zone}, umask=umask)
        checksums.append((home / name / "dist/SHA256SUMS").read_text())
    assert checksums[0] == checksums[1]
    with tarfile.open(home / "second/dist" / f"{ARCHIVE}.tar.gz") as archive:
        assert {(member.uid, member.gid, member.mtime, member.mode) for member in archive} == {(0, 0, EPOCH, 0o755), (0, 0, EPOCH, 0o644)}
    with zipfile.ZipFile(home / "second/dist" / WHEEL) as wheel:
        assert {member.date_time for member in wheel.infolist()} == {time.gmtime(EPOCH)[:6]}


@pytest.mark.parametrize(
    ("version", "flags", "parts", "error"),
    [
        ("0.1.0", [], "archive", "build it again"),
        (VERSION, ["-s"], "archive", "already stripped"),
        (VERSION, ["-Wl,--build-id=none"], "archive", "no build ID"),
        (VERSION, [], "chart rpm", "unknown part: rpm"),
    ],
)
def test_a_mistake_is_reported_and_leaves_no_artifact(tmp_path, version, flags, parts, error):
    done = make_dist(small_program(tmp_path, *flags, version=version), tmp_path / "dist", parts)
    assert done.returncode != 0 and error in done.stderr
    assert not (tmp_path / "dist").exists()
