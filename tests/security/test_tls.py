"""Encryption: clients, HTTP and the bus, with certificates that are renewed, wrong, or as people save them."""

import json
import shutil
import socket
import ssl
import subprocess
import time
import urllib.request

import pytest
import redis
from support.cluster import binary, eventually, free_ports
from support.resp_client import Connection, ErrorReply
from support.tls import client, make, port_of, settings

pytestmark = pytest.mark.slow_elections


def test_clients_encrypt_beside_those_that_do_not(make_cluster, certificates):
    cluster = make_cluster()
    port = port_of(cluster)
    node = cluster.add(*settings(certificates, port))
    node.wait_answers()
    with client(certificates, port) as encrypted:
        assert encrypted.set("key", b"x" * (5 << 20))
        assert encrypted.get("key") == b"x" * (5 << 20)
        pipeline = encrypted.pipeline(transaction=False)
        for n in range(10_000):
            pipeline.set(f"key:{n}", n)
        assert all(pipeline.execute())
        with encrypted.pubsub() as listener:
            listener.subscribe("news")
            assert listener.get_message(timeout=5)["type"] == "subscribe"
            node.call("PUBLISH", "news", "hello")
            assert listener.get_message(timeout=5)["data"] == b"hello"
    assert node.call("STRLEN", "key") == 5 << 20
    line = ["redis-cli", "--tls", "--cacert", certificates / "ca.crt", "-h", "localhost", "-p", str(port), "GET", "key:7"]
    assert subprocess.run(line, capture_output=True, check=True).stdout == b"7\n"
    # Whoever does not encrypt is not answered there, and harms nobody.
    with socket.create_connection(("127.0.0.1", port)) as plain:
        plain.sendall(b"PING\r\n")
        assert b"PONG" not in plain.recv(100)
    context = ssl.create_default_context(cafile=certificates / "ca.crt")
    with urllib.request.urlopen(f"https://localhost:{node.port + 3000}/status", context=context) as answer:
        assert json.load(answer)["certificate_ends"] > time.time() + 700 * 24 * 3600
    with urllib.request.urlopen(f"http://localhost:{node.port + 3000}/health/live") as answer:
        assert answer.status == 200


def test_certificates_of_clients(make_cluster, certificates, tmp_path):
    cluster = make_cluster()
    port = port_of(cluster)
    node = cluster.add(*settings(certificates, port, tls_auth_clients="yes", tls_auth_clients_user="CN"))
    node.wait_answers()
    node.call("ACL", "SETUSER", "app", "on", "~*", "+@all")
    with client(certificates, port, "app") as known:
        assert known.acl_whoami() == "app"
    with pytest.raises(redis.ConnectionError), client(certificates, port) as unknown:
        unknown.ping()
    # Of another authority.
    make(tmp_path / "others", "init", "localhost")
    make(tmp_path / "others", "user", "app")
    shutil.copy(certificates / "ca.crt", tmp_path / "others" / "ca.crt")
    with pytest.raises(redis.ConnectionError), client(tmp_path / "others", port, "app") as stranger:
        stranger.ping()
    node.call("CONFIG", "SET", "tls-auth-clients", "no")
    with client(certificates, port) as anybody:
        assert anybody.acl_whoami() == "default"


@pytest.mark.slow_elections
def test_a_certificate_names_the_user_of_a_client_that_connects_during_the_start(make_cluster, certificates):
    cluster = make_cluster().start(1)
    leader, port = cluster.nodes[0], port_of(cluster)
    node = cluster.add(*settings(certificates, port, tls_auth_clients="yes", tls_auth_clients_user="CN"))
    node.wait_answers()
    node.terminate()
    leader.call("ACL", "SETUSER", "app", "on", "~app:*", "+@all")
    leader.stop()
    node.launch()
    context = ssl.create_default_context(cafile=certificates / "ca.crt")
    context.load_cert_chain(certificates / "app.crt", certificates / "app.key")
    address = ("localhost", port)
    secured = eventually(lambda: context.wrap_socket(socket.create_connection(address), server_hostname="localhost"), "the node listens")
    with Connection(address, 30, secured) as early:
        with pytest.raises(ErrorReply, match="LOADING"):
            early.call("GET", "app:x")
        leader.cont()
        assert eventually(lambda: early.call("ACL", "WHOAMI"), "the node has caught up") == b"app"


def test_certificates_are_renewed_and_wrong_ones_refused(make_cluster, certificates, tmp_path):
    cluster = make_cluster()
    port = port_of(cluster)
    node = cluster.add(*settings(certificates, port))
    node.wait_answers()

    def shown():
        return ssl.get_server_certificate(("localhost", port))

    old = shown()
    with client(certificates, port) as encrypted:
        assert encrypted.ping()
        make(certificates, "init", "localhost")
        eventually(lambda: shown() != old, "the new certificate is shown", timeout=20)
        assert encrypted.ping()
    new = shown()
    # Only half of a pair.
    make(tmp_path / "others", "init", "localhost")
    other = tmp_path / "others" / "localhost.key"
    with pytest.raises(redis.ResponseError, match="not the key of the certificate"):
        redis.Redis(port=node.port).config_set("tls-key-file", str(other))
    shutil.copy(other, certificates / "localhost.key")
    eventually(lambda: "not the key" in node.log(), "it is reported", timeout=20)
    assert shown() == new
    with client(certificates, port) as encrypted:
        assert encrypted.ping()


def test_files_as_people_save_them(make_cluster, certificates):
    text = (certificates / "localhost.crt").read_text()
    (certificates / "localhost.crt").write_bytes(text.replace("\n", "\r\n").encode("utf-16"))
    key = (certificates / "localhost.key").read_text()
    (certificates / "localhost.key").write_bytes(b"\xef\xbb\xbf" + ("A note.\n" + key).encode())
    authority = (certificates / "ca.crt").read_text()
    (certificates / "ca.der").write_bytes(ssl.PEM_cert_to_DER_cert(authority))
    cluster = make_cluster()
    port = port_of(cluster)
    cluster.add(*settings(certificates, port, tls_ca_cert_file=certificates / "ca.der")).wait_answers()
    with client(certificates, port, "app") as encrypted:
        assert encrypted.ping()


@pytest.mark.parametrize(
    ("wrong", "told"),
    [
        ({"tls_cert_file": "missing.crt"}, "missing.crt"),
        ({"tls_cert_file": ""}, "need a certificate"),
        ({"tls_protocols": "TLSv1.1"}, "there are TLSv1.2 and TLSv1.3"),
        ({"tls_ca_cert_file": "", "tls_auth_clients": "yes"}, "tls-ca-cert-file"),
    ],
)
def test_what_does_not_fit_is_said_at_start(certificates, tmp_path, wrong, told):
    line = [binary(), "server", "--listen", "127.0.0.1:0", "--data-dir", tmp_path / "data"]
    line[3] = f"127.0.0.1:{next(free_ports())}"
    ended = subprocess.run([*line, *settings(certificates, next(free_ports()), **wrong)], capture_output=True, timeout=20)
    assert ended.returncode == 1 and told in ended.stderr.decode(), ended.stderr


def test_a_cluster_goes_over_to_encryption_node_by_node(make_cluster, certificates):
    cluster = make_cluster()
    ports = [port_of(cluster) for _ in range(3)]
    for port in ports:
        cluster.add(*settings(certificates, port)).wait_answers()
    cluster.wait_voters(3)
    for wanted in ("both", "yes"):
        for node in cluster.nodes:
            node.terminate()
            node.args += ["--set", f"tls-cluster={wanted}"]
            node.launch().wait_answers()
            # From every node, whatever it speaks to the leader.
            for writer in cluster.nodes:
                writer.call("INCR", "writes")
    assert cluster.nodes[0].call("GET", "writes") == b"18"
    cluster.assert_digests_equal()
    # Clients that encrypt hear of ports that do.
    with client(certificates, ports[0]) as encrypted:
        assert {int(address.rsplit(":")[1]) for address in encrypted.cluster("nodes")} == set(ports)
    line = [binary(), "status", "--tls", "--cacert", certificates / "ca.crt", "--addr", f"localhost:{ports[1]}", "--json"]
    shown = json.loads(subprocess.run(line, capture_output=True, check=True).stdout)
    assert [node["state"] for node in shown["nodes"]] == ["up"] * 3


def test_a_node_that_does_not_encrypt_is_not_let_in(make_cluster, certificates):
    cluster = make_cluster()
    encrypts = [*settings(certificates, 0, tls_cluster="yes")]
    cluster.add(*encrypts).wait_answers()
    plain = cluster.add()
    time.sleep(2)
    assert len(cluster.nodes[0].members()) == 1
    plain.kill()
    plain.args += encrypts
    plain.launch().wait_answers()
    assert len(cluster.nodes[0].members()) == 2


@pytest.mark.extended
@pytest.mark.parametrize(("others_encrypt", "encrypts"), [("yes", "yes"), ("yes", "no"), ("no", "yes")])
def test_an_emptied_node_with_outdated_tls_settings_founds_no_second_cluster(make_cluster, certificates, tmp_path, others_encrypt, encrypts):
    cluster = make_cluster()
    for _ in range(3):
        cluster.add(*settings(certificates, 0, tls_cluster=others_encrypt)).wait_answers()
    cluster.wait_voters(3)
    first = cluster.nodes[0]
    first.kill()
    shutil.rmtree(first.folder)
    make(tmp_path / "others", "init", "localhost")
    line = [binary(), "server", "--listen", f"{first.host}:{first.port}", "--data-dir", first.folder]
    line += settings(tmp_path / "others", 0, tls_cluster=encrypts)
    # The guard lasts for three election timeouts.
    start = subprocess.run([*line, "--set", "election-timeout-max=2000"], capture_output=True, text=True, timeout=60)
    assert start.returncode != 0 and "a node whose TLS handshake fails" in start.stderr, start.stderr


def test_a_ca_may_be_appended_to_a_file_without_a_final_newline(make_cluster, certificates, tmp_path):
    make(tmp_path / "others", "init", "localhost")
    both = tmp_path / "both.crt"
    both.write_text((tmp_path / "others" / "ca.crt").read_text().rstrip() + (certificates / "ca.crt").read_text())
    cluster = make_cluster()
    port = port_of(cluster)
    cluster.add(*settings(certificates, port, tls_ca_cert_file=both, tls_auth_clients="yes")).wait_answers()
    with client(certificates, port, "app") as encrypted:
        assert encrypted.ping()


def test_clients_may_be_left_no_other_port(make_cluster, certificates):
    cluster = make_cluster()
    line = [binary(), "server", "--data-dir", cluster.folder / "only", "--found", "--set", "port=0"]
    ended = subprocess.run(line, capture_output=True, timeout=20)
    assert ended.returncode == 1 and b"no port: set tls-port or unixsocket" in ended.stderr
    port = port_of(cluster)
    with subprocess.Popen([*line, *settings(certificates, port)], stderr=subprocess.DEVNULL) as node:
        try:
            with client(certificates, port) as encrypted:
                eventually(lambda: answers(encrypted), "it answers")
                assert list(encrypted.cluster("nodes")) == [f"127.0.0.1:{port}"]
        finally:
            node.terminate()


def answers(connection):
    try:
        return connection.ping()
    except (redis.ConnectionError, redis.ResponseError):
        return False
