"""From a package to a restored database, as the manual says: three nodes with TLS that save themselves, a dead node, a FLUSHALL, and an
upgrade under load."""

import re
import shutil
import subprocess
import threading
import time

import pytest
import redis
from redis.backoff import ExponentialBackoff
from redis.retry import Retry
from support.cluster import REPOSITORY, binary, eventually

pytestmark = pytest.mark.skipif(shutil.which("dpkg-deb") is None, reason="only Debian makes its packages")


def run(*line):
    done = subprocess.run([str(word) for word in line], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


class Writer(threading.Thread):
    """An application: it counts up through any node, and tries again only what was not applied."""

    def __init__(self, ports, authority):
        super().__init__(daemon=True)
        retry = Retry(ExponentialBackoff(cap=0.5, base=0.01), 20)
        more = {"ssl": True, "ssl_ca_certs": str(authority), "retry": retry, "socket_timeout": 10}
        self.nodes = [redis.Redis(host="localhost", port=port, **more) for port in ports]
        self.away = None
        self.written, self.failed, self.ending = 0, [], threading.Event()

    def run(self):
        while not self.ending.is_set():
            node = self.nodes[0] if self.away != 0 else self.nodes[1]
            try:
                node.set(f"order:{self.written + 1}", "paid")
                self.written += 1
            except redis.RedisError as error:
                self.failed.append(error)
            time.sleep(0.002)


@pytest.mark.extended
def test_a_database_through_its_first_days(make_cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("DIST_FAST", "1")
    run(REPOSITORY / "deploy" / "deb" / "build", binary(), tmp_path)
    (package,) = tmp_path.glob("quorate_*.deb")
    run("dpkg-deb", "--extract", package, tmp_path / "root")
    quorate = tmp_path / "root" / "usr" / "bin" / "quorate"
    run(quorate, "tls", "init", "--dir", tmp_path / "tls", "localhost")
    authority = tmp_path / "tls" / "ca.crt"

    cluster = make_cluster()
    cluster.program = str(quorate)
    ports = [next(cluster.ports) for _ in range(3)]
    files = {"tls-cert-file": "localhost.crt", "tls-key-file": "localhost.key", "tls-ca-cert-file": "ca.crt"}
    settings = [f"{name}={tmp_path / 'tls' / file}" for name, file in files.items()] + ["tls-auth-clients=no", "tls-cluster=yes"]
    for port in ports:
        given = [f"tls-port={port}", *settings]
        cluster.add(*(word for pair in given for word in ("--set", pair))).wait_answers()
    cluster.wait_voters(3)
    secured = ["--tls", "--cacert", authority]
    backups = tmp_path / "backups"
    backups.mkdir()
    application = Writer(ports, authority)
    application.nodes[0].config_set("backup-to", str(backups))
    application.start()

    # A node dies, perhaps the leader.
    victim = cluster.nodes[2]
    eventually(lambda: application.written > 200, "it writes")
    victim.kill()
    eventually(lambda: application.written > 600, "it goes on")
    victim.restart()

    # Somebody types FLUSHALL. The application is stopped, and its keys come back.
    application.ending.set()
    application.join()
    client, before = application.nodes[1], application.written
    assert client.dbsize() == before and not application.failed
    client.flushall()
    flushed = time.time() * 1000
    saved = lambda: max(node.status()["backups-complete-ms"] or 0 for node in cluster.running)  # noqa: E731
    eventually(lambda: saved() > flushed, "everything is saved", timeout=60)
    assert "backup: restorable up to" in run(quorate, "status", *secured, "--addr", f"localhost:{ports[0]}")
    losses = run(quorate, "restore", backups, "--deletions")
    (entry,) = re.findall(rf"(\d+:\d+) .*keys {before} -> 0", losses)
    into = ["--into", f"localhost:{ports[1]}", *secured, "--match", "*"]
    assert f"{before} restored" in run(quorate, "restore", backups, "--before", entry, *into)
    assert client.dbsize() == before

    # One node after the other is replaced by the program of the next package, while the application writes.
    application = Writer(ports, authority)
    application.written = before
    application.start()
    for number, node in enumerate(cluster.nodes):
        run(quorate, "check", *secured, "--addr", f"localhost:{ports[number]}")
        application.away = number
        eventually(lambda written=application.written: application.written > written + 20, "it uses another node")
        node.terminate()
        node.restart()
        cluster.wait_caught_up()
    application.ending.set()
    application.join()
    assert not application.failed
    assert client.dbsize() == application.written > before
    cluster.assert_digests_equal()

