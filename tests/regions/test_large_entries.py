"""A large log entry that the standby region lacks."""

import re
from pathlib import Path

import pytest
from support.cluster import eventually
from support.two_regions import confirmed, regions, start_regions

pytestmark = pytest.mark.slow_elections
VALUE_BYTES = 80 << 20


def bytes_read(node):
    return int(re.search(r"rchar: (\d+)", Path(f"/proc/{node.process.pid}/io").read_text())[1])


def test_the_lag_is_reported_without_reading_the_entry(make_cluster):
    (east,), (west,) = start_regions(make_cluster(["scrub-interval=0"]), 1)
    confirmed(east, "SET", "k", 1)
    eventually(lambda: regions(east)["west"]["stored-ms"] is not None, "the lag is known")
    west.kill()
    east.call("SET", "large", bytes(VALUE_BYTES))
    east.call("SET", "k", 2)
    before, lag = bytes_read(east), regions(east)["west"]["stored-ms"]
    eventually(lambda: regions(east)["west"]["stored-ms"] > lag + 2000, "the lag grows")
    assert bytes_read(east) - before < VALUE_BYTES
