"""A node of the released binary still learns that a cluster with a higher version runs, and on which timeline."""

import shutil

import pytest
from support.backups import run
from support.cluster import eventually
from test_rolling_upgrade import released, released_level  # noqa: F401

pytestmark = [pytest.mark.slow_elections, pytest.mark.extended]
EXIT_REMOVED = 3


def test_released_nodes_stop_for_a_replacement_whose_version_was_raised(make_cluster, released, released_level, tmp_path):  # noqa: F811
    if released_level < 8:
        pytest.skip("the released version has no timelines")
    cluster = make_cluster(["shard-logs=shared"])
    cluster.program = released
    *old, new = cluster.start(3).nodes
    for node in cluster.nodes:
        node.terminate()
    source = shutil.move(new.folder, tmp_path / "source")
    assert run("restore", source, "--data-dir", new.folder, "--replace", cluster.secret_file())[0] == 0
    new.program = None
    new.restart()
    if new.status()["level"] == released_level:
        cluster.raise_level()

    for node in old:
        node.launch().dies_with = EXIT_REMOVED
    assert [node.process.wait(60) for node in old] == [EXIT_REMOVED] * 2
    assert eventually(lambda: new.call("SET", "k", "v"), "the new cluster serves") == "OK"
