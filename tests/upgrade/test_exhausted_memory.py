"""A log whose replay exhausts the memory of the released binary opens under the same limit (R201)."""

import signal

import pytest
from support.cluster import binary, eventually
from test_rolling_upgrade import released, released_level  # noqa: F401


def limited(program, path):
    path.write_text(f'#!/bin/sh\nulimit -c 0\nulimit -d {768 << 10}\nRUST_BACKTRACE=0 exec "{program}" "$@"\n')
    path.chmod(0o700)
    return str(path)


def test_a_log_that_ends_the_release_at_each_start_opens(make_cluster, released, released_level, tmp_path):  # noqa: F811
    if released_level >= 8:
        pytest.skip("the released version frees this memory in time")
    cluster = make_cluster(["write-timeout=60000"])
    cluster.program = limited(released, tmp_path / "old")
    node = cluster.start(1).nodes[0]
    node.call("RPUSH", "a", *["x" * 500] * 10_000)
    with pytest.raises(ConnectionError):
        node.call("EVAL", "for i = 1, 300 do redis.call('sort', 'a', 'by', 'nosort', 'store', 'd') end", 0, timeout=120)
    assert node.process.wait(120) == node.launch().process.wait(120) == -signal.SIGABRT

    node.program = limited(binary(), tmp_path / "new")
    node.launch().wait_answers(120)
    eventually(lambda: node.call("LLEN", "d") == 10_000, "the script has been applied", timeout=120)
