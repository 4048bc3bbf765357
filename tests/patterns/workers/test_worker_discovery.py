"""A worker that was given one address continues on the nodes that it has discovered, and so do the child processes that it starts later."""

import contextlib

import pytest
from deployment import CLIENTS, Deployment
from support.cluster import Cluster


@pytest.mark.extended
@pytest.mark.parametrize("mode", ["auto", "standalone"])
def test_new_child_processes_follow_a_failover(mode, installed_application, tmp_path):
    with Cluster(tmp_path, [f"announce-mode={mode}"]) as cluster, contextlib.ExitStack() as stack:
        leader = cluster.start(3).leader()
        given = cluster.others(leader)[0]
        apps = []
        for client in CLIENTS:
            (tmp_path / client).mkdir()
            app = stack.enter_context(contextlib.closing(Deployment(installed_application.directory, tmp_path / client, leader, client)))
            app.connect_to(f"{given.host}:{given.port}")
            app.worker("--processes", "--queues", app.work)
            app.add("before", progress=1)
            apps.append(app)
        for app in apps:
            app.finished("before")

        given.kill()
        for app in apps:
            app.add("crash", "crash")
            app.add("after", progress=1)
        for app in apps:
            app.finished("crash", "dead")
            app.finished("after")
            assert app.commits() == {"before": 1, "after": 1}
