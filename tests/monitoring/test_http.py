"""The HTTP port shows keys and their names only to callers that could see them on a client port, and user text stays text."""

import base64
import http.client
import json
import re
import ssl
import urllib.parse

import pytest
from support.cluster import HTTP_OFFSET, eventually
from support.resp_client import ErrorReply, as_map
from support.tls import client, make, settings, tls_only

pytestmark = pytest.mark.slow_elections

SAMPLE = re.compile(r'(\w+(?:\{(?:\w+="(?:[^"\\\n]|\\["\\n])*",?)*\})?) \S+')
PRIVATE = ["/dashboard/keys", "/dashboard/key?name=mail", "/dashboard/slow"]


def get(port, path, login=None, host="127.0.0.1", context=None):
    """Status and body."""
    headers = {"Host": host} | ({"Authorization": "Basic " + base64.b64encode(login.encode()).decode()} if login else {})
    address = ("127.0.0.1", port + HTTP_OFFSET)
    connection = http.client.HTTPSConnection(*address, timeout=30, context=context) if context else http.client.HTTPConnection(*address, timeout=30)
    try:
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def queues(port, **how):
    """The waiting jobs in /metrics, by the value of the label."""
    status, page = get(port, "/metrics", **how)
    assert status == 200
    found = re.findall(r'^quorate_jobs\{db="0",queue="(.*)",state="waiting"\} (\S+)$', page, re.MULTILINE)
    return {re.sub(r"\\(.)", lambda escape: escape[1].replace("n", "\n"), name): float(count) for name, count in found}


def access(port, **how):
    """The status of the routes that show keys, and whether /metrics names the queue `mail`. The probes must answer in any case."""
    assert [get(port, path, **how)[0] for path in ("/health/live", "/health/ready", "/status")] == [200] * 3
    (status,) = {get(port, path, **how)[0] for path in PRIVATE}
    return status, "mail" in queues(port, **how)


def test_passwords_hosts_and_permissions(make_cluster):
    node = make_cluster(["cluster-announce-http=db1.example:1"]).start(1).nodes[0]
    with node.connect() as admin:
        admin.pipeline([("QADD", "mail", "job"), ("QADD", "app:a", "job"), ("QADD", "other", "job")])
        admin.call("ACL", "SETUSER", "guest", "on", "nopass", "~*", "+@all")
        admin.call("ACL", "SETUSER", "full", "on", ">word", "~*", "+@all")
        admin.call("ACL", "SETUSER", "app", "on", ">word", "~app:*", "+@read")
        eventually(lambda: len(queues(node.port)) == 3, "the queues are counted")
        assert access(node.port) == access(node.port, host="db1.example") == (200, True)
        for login in (None, "default:anything", "guest:anything"):
            assert access(node.port, host="other.example", login=login) == (403, False), login
        assert access(node.port, host="other.example", login="full:word") == (200, True)

        admin.call("CONFIG", "SET", "requirepass", "secret")
        assert access(node.port) == access(node.port, login="default:wrong") == (401, False)
        assert access(node.port, login="default:secret") == (200, True)
        assert queues(node.port) == {"(hidden)": 3}
        assert queues(node.port, login="app:word") == {"app:a": 1, "(hidden)": 2}
        assert get(node.port, "/dashboard/key?name=mail", "app:word")[0] == 403
        admin.call("ACL", "SETUSER", "app", "-scan")
        assert queues(node.port, login="app:word") == {"(hidden)": 3}

        admin.call("ACL", "SETUSER", "full", "off")
        assert access(node.port, login="full:word") == (401, False)
        admin.call("ACL", "LOG", "RESET")
        for path in ("/metrics", "/dashboard/keys"):
            get(node.port, path, "app:wrong")

        def logged():
            return [(entry["reason"], entry["username"], entry["count"]) for entry in map(as_map, admin.call("ACL", "LOG"))]

        eventually(lambda: logged() == [("auth", "app", 2)], "both failed logins are in ACL LOG")


def test_renamed_commands_stay_unavailable(make_cluster, tmp_path):
    config = tmp_path / "redis.conf"
    config.write_text('rename-command SCAN ""\nrename-command QINFO secret-name\n')
    node = make_cluster().add("--config", str(config))
    node.wait_answers()
    node.call("QADD", "mail", "job")
    assert eventually(lambda: queues(node.port), "the queue is counted") == {"(hidden)": 1}
    for path in PRIVATE[:2]:
        assert "unknown command" in get(node.port, path)[1]


def test_client_certificates(make_cluster, tmp_path):
    cluster, own, foreign = make_cluster(), tmp_path / "tls", tmp_path / "foreign"
    for folder in (own, foreign):
        make(folder, "init", "localhost", "127.0.0.1")
        make(folder, "user", "app")
    node = cluster.add(*settings(own, next(cluster.ports), tls_auth_clients="yes"))
    node.wait_answers()
    node.call("QADD", "mail", "job")
    eventually(lambda: queues(node.port), "the queue is counted")
    assert access(node.port) == (200, True), "the plain client port asks for no certificate"
    port = tls_only(cluster, own, tls_auth_clients="yes", tls_auth_clients_user="CN").port
    eventually(lambda: get(port, "/health/ready")[0] == 200, "it serves")

    def presenting(folder=None):
        context = ssl.create_default_context(cafile=own / "ca.crt")
        if folder:
            context.load_cert_chain(folder / "app.crt", folder / "app.key")
        return context

    with client(own, port, "app", single_connection_client=True) as admin:
        admin.execute_command("QADD", "mail", "job")
        eventually(lambda: queues(port), "the queue is counted")
        assert access(port, context=presenting(own)) == (200, True)
        admin.execute_command("ACL", "SETUSER", "app", "on", "~*", "+@all")
        admin.config_set("requirepass", "secret")
        assert access(port, context=presenting(own), host="other.example") == (200, True), "the certificate logs its user in"
        for context in (None, presenting(), presenting(foreign)):
            assert access(port, context=context) == access(port, context=context, login="default:secret") == (403, False)
        admin.config_set("tls-auth-clients", "optional")
        assert access(port, context=presenting(foreign)) == (401, False), "an unverified name logs nobody in"
        assert access(port, context=presenting(), login="default:secret") == (200, True)
        admin.execute_command("ACL", "SETUSER", "app", "off")
        assert access(port, context=presenting(own)) == (401, False)


def test_each_histogram_ends_with_the_infinite_bucket(make_cluster):
    node = make_cluster().start(1).nodes[0]
    node.call("SET", "k", "v")
    page = get(node.port, "/metrics")[1]
    for name in ("quorate_write_seconds", "quorate_read_seconds"):
        assert re.findall(rf'^{name}_bucket\{{le="(.*)"\}}', page, re.MULTILINE)[-1] == "+Inf"


def test_user_text_stays_text(make_cluster, tmp_path):
    node = make_cluster(["enable-debug-command=yes"]).start(1).nodes[0]
    texts = ['a"b', "a\\b", "two\nlines", "Ж", "", 'x"} 1\nquorate_ready 0']
    others = [b"\xff", b"\xfe", b"\\xff", "\ufffd".encode(), b"\r", b"\0", b"(hidden)", b"k" * 5000 + b"1", b"k" * 5000 + b"2"]
    for name in texts + others:
        node.call("QADD", name, "job")
    eventually(lambda: len(queues(node.port)) == len(texts + others), "each queue has a label of its own")
    assert set(texts) <= set(queues(node.port))
    series = [SAMPLE.fullmatch(line)[1] for line in get(node.port, "/metrics")[1].splitlines() if not line.startswith("#")]
    assert len(series) == len(set(series))

    for kind in ("A:", "A#", "A\x0b", "A\u2028"):
        with pytest.raises(ErrorReply):
            node.call("EVAL", "return {err = ARGV[1] .. ' text'}", 0, kind)
    assert node.info("errorstats")["errorstat_A_"] == "count=4"
    node.call("DEBUG", "LOG", "first\nforged:1")
    (tmp_path / "file").touch()
    node.call("CONFIG", "SET", "backup-to", f"{tmp_path}/file/a\r\nforged:1")
    eventually(lambda: "backup-to" in str(node.info("replication")), "it warns")
    assert "forged" not in node.info("replication")
    assert "first\\nforged:1" in node.log() and not any(line.startswith("forged") for line in node.log().splitlines())


def test_the_dashboard_describes_every_type(make_cluster):
    node = make_cluster().start(1).nodes[0]

    def key(name, login=None):
        status, body = get(node.port, f"/dashboard/key?name={urllib.parse.quote(name)}", login)
        assert status == 200, body
        return json.loads(body)

    token = node.call("LOCK", "lock", 600_000)
    assert key("lock")["type"] == "lock" and key("lock")["ttl_ms"] > 0 and str(token) not in str(key("lock"))
    node.call("QADD", "queue", "now")
    node.call("QADD", "queue", "later", "DELAY", 600_000)
    assert [(job["job"], job["state"]) for job in key("queue")["value"]] == [("now", "waiting"), ("later", "delayed")]
    assert key("queue")["counts"]["delayed"] == 1
    node.call("XADD", "stream", "1-1", "f", "v")
    assert key("stream")["value"] == [["1-1", ["f", "v"]]]
    for letter, word, elements in [("H", "FIELDS", ["a", 1, "b", 2]), ("S", "MEMBERS", ["a", "b"]), ("Z", "MEMBERS", [1, "a", 2, "b"])]:
        node.call("HSET" if letter == "H" else f"{letter}ADD", letter, *elements)
        node.call(f"{letter}EXPIRE", letter, 600, word, 1, "b")
        found = key(letter)
        ttls = dict(zip(found["value"][:: len(elements) // 2], found["member_ttls_ms"], strict=True))
        assert ttls["a"] == -1 and ttls["b"] > 0
    node.call("ACL", "SETUSER", "app", "on", ">word", "~*", "+@read", "-hpttl")
    assert "NOPERM" in key("H", "app:word")["member_ttls_error"]
