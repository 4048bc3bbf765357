"""Certificates as OpenSSL makes them are accepted, wrong ones are refused, and each refusal is reported with its cause."""

import os
import re
import socket
import ssl
import subprocess
import time
import urllib.request
from pathlib import Path

import pytest
from support.active_regions import order
from support.cluster import HTTP_OFFSET, SLOW_ELECTIONS, Cluster, binary, eventually
from support.injection import require_injectable_bugs
from support.resp_client import Connection, ErrorReply

pytestmark = pytest.mark.slow_elections

HOUR, DAY = 3600, 86400
NEW_KEY = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
CONFIG = """
[ca]
default_ca = tests
[tests]
database = index
serial = serial
rand_serial = yes
unique_subject = no
new_certs_dir = .
default_md = sha256
policy = policy
[policy]
commonName = supplied
[leaf]
subjectAltName = IP:127.0.0.1
[issuer]
basicConstraints = critical, CA:TRUE
"""


class Pki:
    """NAME.crt and NAME.key in one directory."""

    def __init__(self, directory):
        self.directory = directory
        (directory / "index").touch()
        (directory / "ca.cnf").write_text(CONFIG)

    def crt(self, name):
        return str(self.directory / f"{name}.crt")

    def key(self, name):
        return str(self.directory / f"{name}.key")

    def openssl(self, line):
        return subprocess.run(["openssl", *line.split()], cwd=self.directory, check=True, capture_output=True, text=True).stdout

    def self_signed(self, name, subject):
        self.openssl(f"req -x509 {NEW_KEY} -keyout {name}.key -out {name}.crt -subj /CN={subject} -addext subjectAltName=IP:127.0.0.1")

    def signed(self, name, issuer, kind="leaf", start=-HOUR, end=7 * DAY, renews=None):
        start, end = (time.strftime("%y%m%d%H%M%SZ", time.gmtime(time.time() + offset)) for offset in (start, end))
        key = f"-key {renews}.key" if renews else f"{NEW_KEY} -keyout {name}.key"
        self.openssl(f"req -new {key} -out request -subj /CN={renews or name}")
        self.openssl(
            f"ca -batch -notext -config ca.cnf -cert {issuer}.crt -keyfile {issuer}.key -extensions {kind} "
            f"-startdate {start} -enddate {end} -in request -out {name}.crt"
        )

    def version_1(self, name, issuer):
        """With RSA, like the test certificates of Redis."""
        self.openssl(f"req -new -newkey rsa:2048 -nodes -keyout {name}.key -out request -subj /CN=127.0.0.1")
        signing = f"-CA {issuer}.crt -CAkey {issuer}.key -out {name}.crt"
        self.openssl(f"x509 -req -in request -CAcreateserial {signing}")
        # OpenSSL 3.2 and later need to be asked for it.
        if "Version: 1" not in self.openssl(f"x509 -in {name}.crt -text"):
            self.openssl(f"req -new -x509v1 -key {name}.key -subj /CN=127.0.0.1 {signing}")

    def bundle(self, name, *parts):
        Path(self.crt(name)).write_text("".join(Path(self.crt(part)).read_text() for part in parts))

    def settings(self, own, ca):
        return {"tls-cert-file": self.crt(own), "tls-key-file": self.key(own), "tls-ca-cert-file": self.crt(ca)}

    def options(self, own, ca):
        return ["--tls", "--cacert", self.crt(ca), "--cert", self.crt(own), "--key", self.key(own)]

    def context(self, own, ca, version=ssl.TLSVersion.TLSv1_3):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.maximum_version = False, version
        context.load_verify_locations(self.crt(ca))
        if own:
            context.load_cert_chain(self.crt(own), self.key(own))
        return context

    def connect(self, port, *args):
        address = ("127.0.0.1", port)
        return Connection(address, 30, self.context(*args).wrap_socket(socket.create_connection(address, 30)))

    def is_served(self, port, *args):
        try:
            with self.connect(port, *args) as connection:
                return connection.call("PING") == "PONG"
        except OSError:
            return False


@pytest.fixture(scope="module")
def pki(tmp_path_factory):
    pki = Pki(tmp_path_factory.mktemp("pki"))
    for name, subject in (("own", "own"), ("impostor", "own"), ("root", "root"), ("stranger", "stranger")):
        pki.self_signed(name, subject)
    pki.signed("middle", "root", "issuer")
    pki.signed("leaf", "middle")
    pki.signed("direct", "root")
    pki.signed("expired", "own", start=-7 * DAY, end=-HOUR)
    pki.signed("ending", "root", start=-23 * HOUR, end=HOUR)
    pki.version_1("old", "middle")
    pki.bundle("both", "middle", "root")
    return pki


def sets(settings):
    return [word for name, value in settings.items() for word in ("--set", f"{name}={value}")]


def quorate(*line, **environment):
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("SSL_CERT_")}
    done = subprocess.run([binary(), *map(str, line)], capture_output=True, text=True, timeout=60, env=inherited | environment)
    return done.returncode, done.stdout + done.stderr


def add(cluster, pki, *args):
    """A node with the self-signed certificate."""
    port = next(cluster.ports)
    node = cluster.add(*sets({"tls-port": port, **pki.settings("own", "own")}), *args)
    node.tls_port, node.tls_addr = port, f"127.0.0.1:{port}"
    node.wait_answers()
    return node


@pytest.fixture(scope="module")
def node(tmp_path_factory, pki):
    with Cluster(tmp_path_factory.mktemp("single"), SLOW_ELECTIONS) as cluster:
        yield add(cluster, pki)


@pytest.fixture(scope="module")
def three(tmp_path_factory, pki):
    with Cluster(tmp_path_factory.mktemp("three"), [*SLOW_ELECTIONS, "tls-cluster=yes"]) as cluster:
        for _ in range(3):
            add(cluster, pki)
        cluster.wait_voters(3)
        yield cluster
        assert not cluster.complaints()


def use(node, pki, own, ca):
    node.call("CONFIG", "SET", *(word for pair in pki.settings(own, ca).items() for word in pair))


def logged(node, pattern):
    eventually(lambda: re.search(pattern, node.log()), f"{node} logs {pattern}")


@pytest.mark.extended
def test_one_self_signed_certificate_serves_for_everything(three, pki, tmp_path):
    first = three.nodes[0]
    with pki.connect(first.tls_port, "own", "own") as connection:
        assert connection.call("SET", "k", "v") == "OK"
    for line, wanted in (
        (["status", "--addr"], "leader"),
        (["check", "--addr"], "is ready"),
        (["backup", "--to", tmp_path / "backups", "--addr"], "everything"),
        (["export", tmp_path / "dump.rdb", "--addr"], "1 keys"),
        (["import", tmp_path / "dump.rdb", "--merge", "--into"], "0 differences"),
    ):
        code, text = quorate(*line, first.tls_addr, *pki.options("own", "own"))
        assert code == 0 and wanted in text and "unreachable" not in text, text
    with urllib.request.urlopen(f"https://127.0.0.1:{first.port + HTTP_OFFSET}/status", context=pki.context("own", "own")) as answer:
        assert answer.status == 200
    assert "ignored the TLS certificate" not in first.log()

    plain, port, log = next(three.ports), next(three.ports), tmp_path / "proxy.txt"
    line = [binary(), "proxy", "--listen", f"127.0.0.1:{plain}", "--cluster", first.tls_addr, *pki.options("own", "own")]
    with log.open("w") as out, subprocess.Popen([*line, *sets({"tls-port": port, **pki.settings("own", "own")})], stderr=out) as proxy:
        try:

            def read():
                with pki.connect(port, "own", "own") as connection:
                    return connection.call("GET", "k") == b"v"

            eventually(read, "the proxy serves")
            assert not pki.is_served(port, "stranger", "own")
            eventually(lambda: re.search(r"client 127.0.0.1:\d+: its certificate is neither", log.read_text()), "the proxy logs it")
        finally:
            proxy.kill()


def test_a_failover_is_announced_with_the_ports_that_the_client_uses(three, pki):
    old = three.leader()
    asked = three.others(old)[0]
    with asked.connect(30) as plain, pki.connect(asked.tls_port, "own", "own") as secured:
        for listener in (plain, secured):
            listener.call("SUBSCRIBE", "+switch-master")
            listener.call("SUBSCRIBE", "+slave")
        eventually(lambda: asked.call("SENTINEL", "FAILOVER", "mymaster"), "the failover is accepted")
        new = three.leader(not_=old)
        for listener, before, after in ((plain, old.port, new.port), (secured, old.tls_port, new.tls_port)):
            assert listener.receive()[2].decode() == f"mymaster 127.0.0.1 {before} 127.0.0.1 {after}"
            assert listener.receive()[2].decode() == f"slave 127.0.0.1:{before} 127.0.0.1 {before} @ mymaster 127.0.0.1 {after}"
            assert listener.call("PING") == [b"pong", b""]


@pytest.mark.extended
def test_a_member_that_is_refused_says_why(three, pki):
    member = three.others(three.leader())[0]
    other, args = three.others(member)[0], member.args

    def restart(settings):
        member.kill()
        member.args = [*args, *sets(settings)]
        member.launch()

    def status():
        return quorate("status", "--addr", f"127.0.0.1:{other.port}")[1]

    restart(pki.settings("stranger", "own"))
    causes = ["it does not trust the CA of our certificate", "its certificate is neither signed by a CA in tls-ca-cert-file"]
    eventually(lambda: all(cause in text for text in [status()] for cause in causes), "status names both causes", interval=0.5)
    logged(member, rf"with the node 127.0.0.1:\d+: {causes[0]}")
    logged(other, rf"with the caller 127.0.0.1:\d+: {causes[1]}")
    assert other.log().count(f": {causes[1]}") <= 8, "not a line for each attempt"

    restart({"tls-cluster": "no"})
    logged(member, "it requires TLS")
    logged(other, r"with the caller 127.0.0.1:\d+: it does not use TLS")

    # A certificate of seven days that expired an hour ago is within the grace period.
    restart(pki.settings("expired", "own"))
    member.wait_answers()
    logged(member, "the certificate in tls-cert-file expired at")
    logged(other, r'another node \("expired"\) expired at')
    eventually(lambda: "cannot connect" not in (text := status()) and "tls-cert-file expired at" in text, "only the expiry is left")


def test_each_refusal_is_logged_with_peer_and_cause(node, pki):
    use(node, pki, "own", "own")
    assert pki.is_served(node.tls_port, "own", "own")
    for own, ca, cause in (
        ("impostor", "own", "its certificate has a wrong signature"),
        ("stranger", "own", "its certificate is neither signed by a CA in tls-ca-cert-file"),
        ("expired", "own", "its certificate expired at 2"),
        (None, "own", "it presented no certificate"),
        ("own", "stranger", "it does not trust the CA of our certificate"),
    ):
        assert not pki.is_served(node.tls_port, own, ca)
        logged(node, rf"failed with the client 127.0.0.1:\d+: {cause}")
    for _ in range(20):
        socket.create_connection(("127.0.0.1", node.tls_port)).close()
        with socket.create_connection(("127.0.0.1", node.tls_port), 30) as plain:
            plain.sendall(b"PING\r\n")
            assert b"PONG" not in plain.recv(100)
    page = f"https://127.0.0.1:{node.port + HTTP_OFFSET}/health/live"
    with pytest.raises(OSError):
        urllib.request.urlopen(page, context=pki.context(None, "stranger"))
    logged(node, r"failed with the HTTP client 127.0.0.1:\d+: it does not trust")
    urllib.request.urlopen(page, context=pki.context("expired", "own")).close()
    logged(node, r"ignored the TLS certificate of the HTTP client 127.0.0.1:\d+: its certificate expired")
    # A minute may end in between.
    assert 1 <= node.log().count("it does not speak TLS") <= 3
    assert "closed the connection" not in node.log(), "a port probe is no handshake"


def test_a_subcommand_says_why_a_handshake_fails(node, pki, tmp_path):
    use(node, pki, "own", "own")
    for addr, options, cause in (
        (f"localhost:{node.tls_port}", pki.options("own", "own"), "its certificate is not valid for localhost"),
        (node.tls_addr, pki.options("own", "impostor"), "its certificate has a wrong signature"),
        (node.tls_addr, pki.options("stranger", "own"), "it does not trust the CA of our certificate"),
        (node.tls_addr, pki.options("own", "own")[:3], "it requires a client certificate"),
    ):
        code, text = quorate("status", "--addr", addr, *options)
        assert code and cause in text, text
    # Without a CA file, the system's trust store decides.
    line = ["status", "--addr", f"rediss://{node.tls_addr}", *pki.options("own", "own")[3:]]
    assert quorate(*line, SSL_CERT_FILE=pki.crt("own"))[0] == 0
    assert "neither signed by a CA" in quorate(*line, SSL_CERT_FILE=pki.crt("stranger"))[1]
    assert "trust store has no CA certificate" in quorate(*line, SSL_CERT_FILE=str(tmp_path / "missing"))[1]


def test_trust_by_name_is_caught(make_cluster, pki):
    require_injectable_bugs()
    cluster = make_cluster()
    cluster.environment["QUORATE_INJECT_BUG"] = "SelfSignedTrustedByName"
    assert pki.is_served(add(cluster, pki).tls_port, "impostor", "own"), "test_each_refusal_is_logged_with_peer_and_cause would pass"


def test_a_listed_leaf_stands_only_for_itself(node, pki):
    pki.signed("forged", "direct")
    pki.bundle("listed", "own", "direct")
    use(node, pki, "own", "listed")
    assert pki.is_served(node.tls_port, "direct", "own")
    assert not pki.is_served(node.tls_port, "forged", "own")


def test_intermediates_come_from_the_ca_file(node, pki):
    use(node, pki, "leaf", "both")
    assert pki.is_served(node.tls_port, "direct", "root")
    use(node, pki, "direct", "root")
    assert not pki.is_served(node.tls_port, "leaf", "root")
    assert quorate("status", "--addr", node.tls_addr, *pki.options("leaf", "both"))[0] == 0
    # An intermediate without its root.
    use(node, pki, "leaf", "middle")
    assert quorate("status", "--addr", node.tls_addr, *pki.options("leaf", "middle"))[0] == 0
    assert not pki.is_served(node.tls_port, "direct", "root")


def test_version_1_is_served_or_refused_with_the_remedy(node, pki):
    use(node, pki, "old", "both")
    for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
        assert pki.is_served(node.tls_port, "old", "root", version)
    assert quorate("status", "--addr", node.tls_addr, *pki.options("old", "both"))[0] == 0
    code, text = quorate("status", "--addr", node.tls_addr, *pki.options("direct", "root"))
    assert code and "version 1" in text and "reissue" in text, text
    use(node, pki, "direct", "root")
    assert quorate("status", "--addr", node.tls_addr, *pki.options("old", "both"))[0] != 0
    logged(node, "its certificate is of X.509 version 1.*reissue")


def test_the_expiry_warning_scales_with_the_lifetime(node, pki):
    def is_due():
        with urllib.request.urlopen(f"http://127.0.0.1:{node.port + HTTP_OFFSET}/metrics") as answer:
            return float(re.search(r"^quorate_certificate_renewal_due_seconds (.*)", answer.read().decode(), re.M)[1]) < time.time()

    for name, warns in (("ending", True), ("direct", False)):
        use(node, pki, name, "root")
        assert is_due() == warns
        eventually(lambda warns=warns: ("tls-cert-file expires at" in str(node.info("replication"))) == warns, f"warning: {warns}")


def test_status_warns_before_a_ca_expires(node, pki):
    pki.signed("ending-ca", "root", "issuer", start=-23 * HOUR, end=HOUR)
    pki.signed("outliving", "ending-ca")
    pki.bundle("outliving", "outliving", "ending-ca")
    pki.bundle("few", "root", "ending-ca")
    pki.bundle("many", "few", *["stranger"] * 20)
    for own, ca, warns in (("outliving", "root", True), ("direct", "many", False), ("direct", "few", True), ("direct", "root", False)):
        use(node, pki, own, ca)
        expected = 'the CA certificate "CN=ending-ca" expires at'
        eventually(lambda warns=warns: (expected in quorate("status", "--addr", f"127.0.0.1:{node.port}")[1]) == warns, f"{own} with {ca}: {warns}")


def test_a_renewed_ca_ends_the_warning_only_when_the_node_sends_it(node, pki):
    pki.signed("aging", "root", "issuer", start=-23 * HOUR, end=HOUR)
    pki.signed("renewed", "root", "issuer", renews="aging")
    pki.signed("alone", "aging")
    pki.signed("chained", "aging")
    pki.bundle("chained", "chained", "aging")
    pki.bundle("copies", "root", "renewed", "aging")
    for own, warns in (("chained", True), ("alone", False)):
        use(node, pki, own, "copies")
        eventually(lambda warns=warns: ('"CN=aging" expires' in quorate("status", "--addr", f"127.0.0.1:{node.port}")[1]) == warns, own)


def test_the_proxy_logs_that_a_node_refuses_it(node, pki, make_cluster, tmp_path):
    use(node, pki, "own", "own")
    log = tmp_path / "proxy.txt"
    line = [binary(), "proxy", "--listen", f"127.0.0.1:{next(make_cluster().ports)}", "--cluster", node.tls_addr]
    with log.open("w") as out, subprocess.Popen([*line, *pki.options("ending", "own")], stderr=out) as proxy:
        try:
            eventually(lambda: f"with the node {node.tls_addr}: it does not trust the CA" in log.read_text(), "the proxy logs it")
        finally:
            proxy.kill()


@pytest.mark.extended
def test_only_another_region_may_use_an_expired_certificate(make_cluster, pki):
    pki.signed("lapsed", "root", start=-7 * DAY, end=-HOUR)

    def region(name):
        cluster = make_cluster(["region-secret=a secret of the regions", f"region={name}", "shard-logs=shared"])
        port = next(cluster.ports)
        node = cluster.add(*sets({"tls-port": port, "region-addresses": f"rediss://127.0.0.1:{port}", **pki.settings("lapsed", "root")}))
        node.tls_port = port
        node.wait_answers()
        return node

    east, west = region("east"), region("west")
    order(west, "JOIN", f"rediss://127.0.0.1:{east.tls_port}")
    order(east, "WRITERS", "cart:", "east", "west")
    eventually(lambda: west.call("SET", "home", 1), "the write is forwarded")

    use(east, pki, "direct", "root")
    for command in (["SET", "home", 2], ["GET", "home"], ["AUTH", "default", "any"]):
        with pki.connect(east.tls_port, "lapsed", "root") as connection, pytest.raises(ErrorReply, match="certificate has expired"):
            connection.call(*command)
    assert east.call("GET", "home") == b"1" and pki.is_served(east.tls_port, "direct", "root")
    assert not pki.is_served(east.tls_port, "stranger", "root") and not pki.is_served(east.tls_port, None, "root")
