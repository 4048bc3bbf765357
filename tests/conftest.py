"""Options, fixtures and what is printed when a test fails."""

import json
import os
import shutil
import subprocess

import pytest
from support.active_regions import region
from support.application import Application
from support.cluster import ENVIRONMENT, LOGS, NO_FAILOVER, REPOSITORY, SHARD_LOGS, SLOW_ELECTIONS, Cluster
from support.proxy import start_proxy
from support.tls import certificates
from support.transfer import beside

# Every test can use these fixtures.
__all__ = ["beside", "certificates", "region", "start_proxy"]

LOG_TAIL_CHARACTERS = 6_000
FIGURES = "figures"
# A test that is skipped for a missing tool names this script in its reason.
INSTALLER = "tools/install-tools"
TIMINGS = {"slow_elections": SLOW_ELECTIONS, "no_failover": NO_FAILOVER}
LONGEST = ("test_torture", "test_matrix", "test_moving")


def pytest_addoption(parser):
    parser.addoption(
        "--long", action="store_true", help="the full number of kills, and limits on time (or QUORATE_LONG=1)"
    )


def pytest_runtest_setup(item):
    if SHARD_LOGS != "separate" and item.get_closest_marker("separate_logs"):
        pytest.skip("needs separate logs: `make sharded-separate` runs it")


@pytest.fixture(autouse=True)
def shared_log(request):
    """Gives the shards of a test with this mark one log, also in the clusters that `quorate torture` and `quorate demo` start."""
    with pytest.MonkeyPatch.context() as patch:
        if LOGS > 1 and request.node.get_closest_marker("shared_log"):
            patch.setitem(ENVIRONMENT, "QUORATE_SHARD_LOGS", "shared")
            patch.setenv("QUORATE_SHARD_LOGS", "shared")
        yield


@pytest.fixture(scope="session")
def long(request):
    """Whether the full counts are asked for. Only then do tests judge how fast the machine is."""
    return request.config.getoption("--long") or os.environ.get("QUORATE_LONG") == "1"


@pytest.fixture
def make_cluster(request, tmp_path, long):
    """Makes clusters that end with the test, and checks that none of their processes failed by itself."""
    made = request.node.stash.setdefault(CLUSTERS, [])
    timing = next((TIMINGS[mark.name] for mark in request.node.iter_markers() if mark.name in TIMINGS and not long), [])

    def make(settings=()):
        cluster = Cluster(tmp_path / f"cluster{len(made) + 1}", [*timing, *settings])
        cluster.folder.mkdir()
        made.append(cluster)
        return cluster

    yield make
    complaints = [text for cluster in made for text in cluster.complaints()]
    for cluster in made:
        cluster.close()
    assert not complaints, "\n".join(complaints)
    if request.node.stash.get(PASSED, False):
        for cluster in made:
            shutil.rmtree(cluster.folder)


@pytest.fixture
def cluster(make_cluster):
    """Three nodes, three voters, default settings."""
    return make_cluster().start(3)


@pytest.fixture
def show_logs_of(request):
    """Call it with a cluster that outlives the test: if the test fails, its logs are shown."""
    return request.node.stash.setdefault(CLUSTERS, []).append


@pytest.fixture(scope="session")
def node_packages():
    """The folder with the JavaScript programs of tests/clients, and their packages installed beside it."""
    folder = REPOSITORY / "tests" / "clients"
    lock, installed = folder / "package-lock.json", folder / "node_modules" / ".package-lock.json"
    if not installed.exists() or installed.stat().st_mtime < lock.stat().st_mtime:
        subprocess.run(["npm", "ci", "--silent", "--no-audit", "--no-fund"], cwd=folder, check=True, timeout=300)
    return folder / "node"


@pytest.fixture(scope="session")
def installed_application(tmp_path_factory):
    return Application(tmp_path_factory.mktemp("application"))


@pytest.fixture
def application(installed_application):
    """A directory with the client packages installed. The programs that a test starts in it end with the test."""
    yield installed_application
    installed_application.kill_all()


@pytest.fixture
def figures(request):
    """Call it with what was measured: one JSON line, printed at the end of the run."""

    def report(**values):
        line = json.dumps({"test": request.node.name, **values})
        print(line)
        request.node.user_properties.append((FIGURES, line))

    return report


CLUSTERS = pytest.StashKey[list]()
PASSED = pytest.StashKey[bool]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if report.skipped and os.environ.get("REQUIRE_TOOLS") == "1" and INSTALLER in str(call.excinfo.value):
        report.outcome, report.longrepr = "failed", f"REQUIRE_TOOLS=1 forbids this skip: {call.excinfo.value}"
    if report.when == "call":
        item.stash[PASSED] = report.passed
    if report.failed:
        for cluster in item.stash.get(CLUSTERS, []):
            for node in cluster.nodes:
                report.sections.append((f"log of {node}, {node.log_path}", node.story()[-LOG_TAIL_CHARACTERS:]))
    return report


# Before xdist reads the marks.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """For several workers. The tests of a file that share servers go to one worker, which starts them once. The torture tests do not run
    beside each other. The longest files begin first, so that none of them runs alone in the end."""
    for item in items:
        if item.path.stem.startswith("test_torture"):
            item.add_marker(pytest.mark.xdist_group("torture"))
        elif any(definitions[-1].scope == "module" for definitions in item._fixtureinfo.name2fixturedefs.values()):
            item.add_marker(pytest.mark.xdist_group(item.path.stem))
    items.sort(key=lambda item: not item.path.stem.startswith(LONGEST))
