"""Backups in stores with the restrictions of real ones, and with credentials of roles. Every server here is a mock on loopback."""

import json
import os
import ssl
import subprocess
import threading
import time

import pytest
from support.backups import run, ship, warnings
from support.cluster import SLOW_ELECTIONS, Cluster, eventually
from support.mock_s3 import Bucket, MockServer, error
from support.resp_client import ErrorReply

pytestmark = pytest.mark.slow_elections
PLACE = "s3://bucket/q"
PART = 16 << 20


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("stores"), SLOW_ELECTIONS) as cluster:
        (node,) = cluster.start(1).nodes
        node.call("SET", "k", "v")
        yield node


def back_up(node, environment, *more, place=PLACE):
    return run("backup", "--addr", f"127.0.0.1:{node.port}", "--to", place, *more, environment=environment)


def object_lock(request, _):
    if request.method == "PUT" and "x-amz-checksum-sha256" not in request.headers:
        return error(400, "InvalidRequest", "Content-MD5 OR x-amz-checksum- HTTP header is required for requests with Object Lock parameters")


def no_checksums(request, _):
    if any(name.lower().startswith("x-amz-checksum-") for name in request.headers):
        return error(501, "NotImplemented")


@pytest.mark.parametrize("rule", [object_lock, no_checksums])
def test_checksums_are_sent_only_to_a_store_that_demands_them(node, rule):
    with Bucket(rule) as bucket:
        for n in range(3):
            node.call("SET", "k", n)
            assert back_up(node, bucket.environment, "--keep", 2)[0] == 0
        assert len(bucket.keys(".quorate")) == 2, "the mock has no bulk delete"
        assert "whole: 1 keys" in run("restore", PLACE, environment=bucket.environment)[1]


@pytest.mark.extended
def test_a_large_base_backup_has_equal_parts_survives_a_slow_one_and_delays_no_log(make_cluster):
    log_has_come, attempts = threading.Event(), []

    def second_part_hangs(request, _):
        if request.query.get("partNumber") == "2":
            attempts.append(request)
            # The client gives up the first attempt, after AWS_TIMEOUT.
            while len(attempts) == 1 or not log_has_come.is_set():
                time.sleep(0.05)

    with Bucket(object_lock, second_part_hangs) as bucket:
        cluster = make_cluster()
        cluster.environment = bucket.environment | {"AWS_TIMEOUT": "8s"}
        (node,) = cluster.start(1).nodes
        for n in range(17):
            node.call("SET", n, os.urandom(2 << 20))
        node.call("CONFIG", "SET", "backup-to", PLACE)
        eventually(lambda: attempts, "the upload has begun", timeout=90)
        before = bucket.keys(".log")
        node.call("SET", "meanwhile", 1)
        eventually(lambda: bucket.keys(".log") != before, "the log is shipped")
        assert not bucket.keys(".quorate") and node.status()["backups-complete-ms"] is None
        log_has_come.set()
        eventually(lambda: node.status()["backups-complete-ms"], "the base backup is complete", timeout=90)
        sizes = [len(part) for _, part in sorted(list(bucket.uploads.values())[-1].items())]
        assert sizes[:-1] == [PART, PART] and sizes[-1] < PART
        assert len(attempts) > 1 and "nothing is saved" not in node.log()


@pytest.mark.extended
def test_a_store_that_allows_no_delete_and_one_write_a_second_to_a_name(make_cluster):
    written, too_soon = {}, []

    def restricted(request, key):
        if request.method == "DELETE":
            return error(403, "AccessDenied")
        if request.method == "PUT" and time.monotonic() - written.get(key, -1) < 1:
            too_soon.append(key)
            return error(429, "SlowDown")
        if request.method == "PUT":
            written[key] = time.monotonic()

    with Bucket(restricted) as bucket:
        cluster = make_cluster(["shards=4", "backup-keep=2"])
        cluster.environment = bucket.environment
        (node,) = cluster.start(1).nodes
        node.call("CONFIG", "SET", "backup-to", PLACE)
        for count in (1, 2, 3):
            eventually(lambda: len(bucket.keys(".quorate")) == count, f"{count} base backups")
            node.call("MSET", *(word for n in range(20) for word in (f"{count}:{n}", n)))
            if count < 3:
                node.call("QUORATE", "BACKUP", "NOW")
        eventually(lambda: "node 1: old backups cannot be removed" in warnings(node), "it warns")
        assert not too_soon
        ship(node)
        assert len(bucket.keys(".quorate")) == 3 and "nothing is saved" not in node.log()
        code, text = run("restore", PLACE, "--verify", environment=bucket.environment)
        assert code == 0 and "whole: 60 keys" in text, text


def test_credentials_that_may_not_overwrite_leave_the_head_behind(node):
    def write_once(request, key):
        if request.method == "PUT" and key in bucket.objects:
            return error(403, "AccessDenied")

    with Bucket(write_once) as bucket:
        for n in range(2):
            node.call("SET", "k", n)
            assert back_up(node, bucket.environment)[0] == 0
        # A rule of the bucket expires the backup that the head names.
        del bucket.objects["q/" + bucket.objects[bucket.keys(".head")[0]].decode()]
        assert run("restore", PLACE, environment=bucket.environment)[0] == 0
        bucket.objects[bucket.keys(".head")[0]] = b""
        assert run("restore", PLACE, environment=bucket.environment)[0] == 0


def test_a_base_backup_that_fails_is_a_warning_while_the_log_goes_on(make_cluster):
    with Bucket() as bucket:
        cluster = make_cluster([f"backup-to={PLACE}"])
        cluster.environment = bucket.environment
        (node,) = cluster.start(1).nodes
        ship(node)
        bucket.rules.append(lambda request, key: request.method == "PUT" and ".quorate" in key and error(403, "AccessDenied"))
        node.call("QUORATE", "BACKUP", "NOW")
        eventually(lambda: "a base backup has failed" in warnings(node), "it warns")
        now = time.time() * 1000
        eventually(lambda: node.status()["backups-complete-ms"] > now, "the log is shipped")
        assert "a base backup has failed" in warnings(node)


@pytest.mark.parametrize("place", ["sftp://u:hunter2@host/x", "s3://key:hunter2/2@bucket", "s3://127.0.0.1#/x", "s3://127.0.0.1?/x"])
def test_a_malformed_location_replaces_none(make_cluster, tmp_path, place):
    with Bucket() as bucket:
        cluster = make_cluster([f"backup-to={place}"])
        cluster.environment = bucket.environment
        (node,) = cluster.start(1).nodes
        eventually(lambda: f"nothing is saved to {place[:4]}" in warnings(node), "it warns")
        assert "hunter2" not in warnings(node)
        node.call("CONFIG", "SET", "backup-to", tmp_path)
        with pytest.raises(ErrorReply, match="bucket name|BUCKET/PREFIX") as refusal:
            node.call("CONFIG", "SET", "backup-to", place)
        assert "hunter2" not in str(refusal.value)
        assert node.call("CONFIG", "GET", "backup-to")[1] == bytes(tmp_path)


def test_virtual_host_style(node):
    # The bucket 127 of the host 0.0.1 needs no name server.
    with Bucket(root="/") as bucket:
        assert back_up(node, bucket.environment | {"AWS_VIRTUAL_HOSTED_STYLE_REQUEST": "true"}, place="s3://127/q")[0] == 0
        assert bucket.keys(".quorate")[0].startswith("q/20")


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    """A context for a mock, and its CA certificate."""
    directory = tmp_path_factory.mktemp("tls")
    assert run("tls", "init", "--dir", directory, "127.0.0.1")[0] == 0
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "127.0.0.1.crt", directory / "127.0.0.1.key")
    return context, str(directory / "ca.crt")


def test_only_https_needs_ca_certificates(node, tls, tmp_path):
    (tmp_path / "none.crt").touch()
    bare = {"SSL_CERT_FILE": str(tmp_path / "none.crt"), "SSL_CERT_DIR": str(tmp_path)}
    with Bucket() as plain, Bucket(context=tls[0]) as secure:
        assert back_up(node, plain.environment | bare)[0] == 0
        code, text = back_up(node, secure.environment | bare)
        assert code and "CA certificates" in text, text
        assert back_up(node, secure.environment | bare | {"AWS_CA_BUNDLE": tls[1]})[0] == 0


def test_a_self_signed_store_is_trusted_only_by_its_own_certificate(node, tmp_path):
    for name in ("store", "other"):
        options = f"-newkey rsa:2048 -nodes -subj /CN=store -addext subjectAltName=IP:127.0.0.1 -keyout {name}.key -out {name}.crt"
        subprocess.run(["openssl", "req", "-x509", *options.split()], cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "store.crt", tmp_path / "store.key")
    with Bucket(context=context) as bucket:
        assert back_up(node, bucket.environment | {"AWS_CA_BUNDLE": str(tmp_path / "other.crt")})[0] != 0 and not bucket.requests
        assert back_up(node, bucket.environment | {"AWS_CA_BUNDLE": str(tmp_path / "store.crt")})[0] == 0 and bucket.keys(".quorate")


def test_a_redirect_to_another_endpoint_is_not_followed(node):
    with Bucket() as other, Bucket(lambda request, _: (307, b"", {"Location": other.url + request.path})) as bucket:
        code, text = back_up(node, bucket.environment | {"AWS_SESSION_TOKEN": "session"})
        assert code and "redirect" in text.lower() and not other.requests, text


class Roles(MockServer):
    """Hands out credentials as STS, a container agent and an instance metadata service do."""

    def respond(self, request):
        fields = {"AccessKeyId": "of-the-role", "SecretAccessKey": "secret", "Expiration": "2100-01-01T00:00:00Z"}
        if request.query.get("WebIdentityToken") == "token":
            inside = "".join(f"<{name}>{value}</{name}>" for name, value in (fields | {"SessionToken": "session"}).items())
            result = f"<AssumeRoleWithWebIdentityResult><Credentials>{inside}</Credentials></AssumeRoleWithWebIdentityResult>"
            return 200, f"<AssumeRoleWithWebIdentityResponse>{result}</AssumeRoleWithWebIdentityResponse>", {}
        if request.headers["Authorization"] == "token" or request.path.endswith("/security-credentials/role"):
            return 200, json.dumps(fields | {"Token": "session"}), {}
        return (200, "role", {}) if request.path.startswith("/latest/") else error(403, "AccessDenied")


@pytest.mark.extended_except("container")
@pytest.mark.parametrize("source", ["web-identity", "container", "instance"])
def test_a_role_is_used_only_when_it_is_selected(node, make_cluster, tls, tmp_path, source):
    (token := tmp_path / "token").write_text("token")
    with Bucket() as bucket, Roles() as roles, Roles(tls[0]) as sts:
        environment = bucket.environment | {
            "AWS_WEB_IDENTITY_TOKEN_FILE": str(token),
            "AWS_ROLE_ARN": "arn:aws:iam::1:role/backups",
            "AWS_ENDPOINT_URL_STS": sts.url,
            "AWS_CA_BUNDLE": tls[1],
            "AWS_CONTAINER_CREDENTIALS_FULL_URI": f"{roles.url}/credentials",
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": str(token),
            "AWS_EC2_METADATA_SERVICE_ENDPOINT": roles.url,
        }
        assert back_up(node, environment)[0] == 0
        assert not roles.requests and not sts.requests
        bucket.requests.clear()
        assert run("restore", PLACE, "--credentials", source, environment=environment)[0] == 0
        cluster = make_cluster([f"backup-credentials={source}", f"backup-to={PLACE}"])
        cluster.environment = environment
        cluster.start(1)
        eventually(lambda: len(bucket.keys(".quorate")) == 2, "the node has written a base backup")
        assert all("Credential=of-the-role/" in request.headers["Authorization"] for request in bucket.requests)
        assert bool(sts.requests) == (source == "web-identity")


def test_a_web_identity_goes_to_the_endpoint_of_a_private_store(node, tls, tmp_path):
    (token := tmp_path / "token").write_text("token")
    with Roles() as roles, Bucket(lambda request, _: "WebIdentityToken" in request.query and roles.respond(request), context=tls[0]) as bucket:
        role = {"AWS_WEB_IDENTITY_TOKEN_FILE": str(token), "AWS_ROLE_ARN": "arn:aws:iam::1:role/backups", "AWS_CA_BUNDLE": tls[1]}
        # If the client chose another endpoint, its request would end at this proxy.
        proxy = {"HTTPS_PROXY": roles.url, "https_proxy": roles.url, "NO_PROXY": "127.0.0.1", "no_proxy": "127.0.0.1"}
        code, text = back_up(node, bucket.environment | role | proxy, "--credentials", "web-identity")
        assert code == 0 and "Credential=of-the-role/" in bucket.requests[-1].headers["Authorization"], text
