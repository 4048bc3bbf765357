"""Pending TLS handshakes stay within the descriptors that a node reserves for them."""

import os
import socket
from contextlib import ExitStack

import pytest
from support import tls
from support.cluster import binary, eventually
from support.repair import fill


@pytest.mark.extended
def test_silent_connections_leave_descriptors_for_the_log(make_cluster, tmp_path):
    limited = tmp_path / "limited"
    limited.write_text(f'#!/bin/sh\nulimit -n 256\nexec "{binary()}" "$@"\n')
    limited.chmod(0o700)
    tls.make(tmp_path / "tls", "init", "localhost")
    cluster = make_cluster(["segment-size=1mb"])
    cluster.program = str(limited)
    port = tls.port_of(cluster)
    node = cluster.add(*tls.settings(tmp_path / "tls", port))
    eventually(lambda: node.call("SET", "k", "v"), "the node serves")

    with ExitStack() as silent:
        for _ in range(300):
            connection = silent.enter_context(socket.socket())
            connection.setblocking(False)
            connection.connect_ex((node.host, port))
        fill(node, 30, 100_000)
        assert len(os.listdir(f"/proc/{node.process.pid}/fd")) < 128

    assert tls.client(tmp_path / "tls", port).get("k") == b"v"
