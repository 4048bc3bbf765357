"""What the compatibility tests of a file share: one cluster of three nodes, and one Redis.

    make e2e TESTS=tests/compat            # QUORATE_LONG=1 for the long version
"""
import pathlib
import sys

import pytest

sys.path.insert(0, str(pathlib.Path(__file__).parent))

from support.cluster import SLOW_ELECTIONS  # noqa: E402
from servers import LONG, Cluster, Redis  # noqa: E402


@pytest.fixture(scope="module")
def cluster():
    c = Cluster(3, [] if LONG else SLOW_ELECTIONS)
    yield c
    c.stop()


@pytest.fixture(scope="module")
def redis():
    r = Redis()
    yield r
    r.stop()


@pytest.fixture(autouse=True)
def nobody_crashed(request):
    """Whatever a test does, no node may die of it, nor may a task within it."""
    yield
    if "cluster" in request.fixturenames:
        c = request.getfixturevalue("cluster")
        for n in c.nodes:
            assert n.runs, f"node {n.number} ended:\n{n.log_text()[-2000:]}"
            assert "panicked" not in n.log_text(), f"node {n.number}:\n{n.log_text()[-3000:]}"
