"""Certificates, and nodes and clients that use them."""

import subprocess
from pathlib import Path
from typing import Any, Self

import pytest
import redis

from support.cluster import Cluster, Node, binary


@pytest.fixture
def certificates(tmp_path: Path) -> Path:
    folder = tmp_path / "tls"
    make(folder, "init", "localhost")
    make(folder, "user", "app")
    return folder


def make(folder: Path, what: str, *names: str) -> None:
    subprocess.run([binary(), "tls", what, "--dir", folder, *names], check=True, stdout=subprocess.DEVNULL)


def settings(folder: Path, port: int, **more: object) -> list[str]:
    given = {
        "tls-port": port,
        "tls-cert-file": folder / "localhost.crt",
        "tls-key-file": folder / "localhost.key",
        "tls-ca-cert-file": folder / "ca.crt",
        "tls-auth-clients": "optional",
        **{name.replace("_", "-"): value for name, value in more.items()},
    }
    return [word for name, value in given.items() for word in ("--set", f"{name}={value}")]


def client(folder: Path, port: int, user: str | None = None, **more: Any) -> redis.Redis:
    shown: dict[str, Any] = {"ssl_certfile": folder / f"{user}.crt", "ssl_keyfile": folder / f"{user}.key"} if user else {}
    return redis.Redis(
        host="localhost", port=port, ssl=True, ssl_ca_certs=str(folder / "ca.crt"), **shown, **more
    )


class TlsOnlyNode(Node):
    """A node with `port 0`. Its `port` is the TLS port, which HTTP follows."""

    def launch(self) -> Self:
        line = [binary(), "server", "--found", "--data-dir", self.folder, "--set", "port=0", *self.args]
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(line, stdout=log, stderr=log)
        return self


def tls_only(cluster: Cluster, folder: Path, **more: object) -> TlsOnlyNode:
    port = port_of(cluster)
    node = TlsOnlyNode(1, "127.0.0.1", port, cluster.folder / "tls-only", settings(folder, port, **more))
    cluster.nodes.append(node)
    return node.launch()


def port_of(cluster: Cluster) -> int:
    return int(next(cluster.ports))
