"""The endpoints behind the console: permissions, the audit log, cross-site requests, bad input, and the restorable window."""

import json
import subprocess
from datetime import UTC, datetime

import pytest
from support.cluster import HTTP_OFFSET, binary, eventually
from support.console import CONSOLE, ask
from support.resp_client import ErrorReply, as_map

pytestmark = pytest.mark.slow_elections


def audited(node):
    return [line for line in node.log().splitlines() if "quorate_audit" in line and "QJOB" in line]


def test_the_console_permits_what_the_client_port_permits(make_cluster):
    node = make_cluster().start(1).nodes[0]
    users = {
        "operator": ["~*", "+@all"],
        "reader": ["~*", "+@read"],
        "read-only-keys": ["%R~*", "+@all"],
        "write-only-keys": ["%W~*", "+@all"],
        "stranger": ["~other:*", "+@all"],
        "no-qjob": ["~*", "+@all", "-qjob"],
        "no-qinfo": ["~*", "+@all", "-qinfo"],
    }
    commands = {
        "queue?name=secret-queue": ["QINFO", "secret-queue"],
        "jobs?name=secret-queue&state=waiting": ["QINFO", "secret-queue", "LIST", "waiting", 0],
        "jobs?name=secret-queue&id=job": ["QINFO", "secret-queue", "ID", "job"],
        "hotkeys": ["QUORATE", "HOTKEYS"],
        "moves": ["QUORATE", "REBALANCE", "STATUS"],
        "qjob?name=secret-queue&action=resume": ["QJOB", "RESUME", "secret-queue", "*"],
        "qjob?name=secret-queue&action=retry&all=1": ["QJOB", "RETRY", "secret-queue", "*"],
        "qjob?name=secret-queue&action=cancel&id=none": ["QJOB", "CANCEL", "secret-queue", "none"],
    }
    node.call("QADD", "secret-queue", "secret-payload", "ID", "job")
    for name, rules in users.items():
        node.call("ACL", "SETUSER", name, "on", ">word", *rules)
    eventually(lambda: ask(node, "queues")[1]["queues"], "the queue is listed")
    node.call("CONFIG", "SET", "requirepass", "word")

    def permits(name, command):
        with node.connect() as client:
            client.call("AUTH", name, "word")
            try:
                client.call(*command)
            except ErrorReply as error:
                assert "NOPERM" in str(error)
                return False
        return True

    for name in users:
        login = f"{name}:word"
        for path, command in commands.items():
            method, before, is_permitted = "POST" if command[0] == "QJOB" else "GET", len(audited(node)), permits(name, command)
            assert ask(node, path, login, method)[0] == (200 if is_permitted else 403), (name, path)
            if method == "POST":
                line = eventually(lambda before=before: audited(node)[before:], "it is audited")[0]
                assert " ".join(command) in line and f"user={name} " in line and ("outcome=done" if is_permitted else "NOPERM") in line
        may_read = permits(name, ["QINFO", "secret-queue"])
        assert ("secret-queue" in str(ask(node, "queues", login)[1])) == may_read, name
        if may_read:
            assert ("resume" in ask(node, "queue?name=secret-queue", login)[1]["allowed"]) == permits(name, ["QJOB", "RESUME", "secret-queue", "*"])
    for path in [*commands, "queues", "regions", "user"]:
        for login in (None, "operator:wrong"):
            assert ask(node, path, login, "POST" if path.startswith("qjob") else "GET")[0] == 401, path
    assert ask(node, "queues", headers={})[0] == 401
    status, public = ask(node, "cluster")
    assert status == 200 and "secret" not in str(public) and b"secret".hex() not in str(public)


def test_forged_and_malformed_actions_change_nothing(make_cluster):
    node = make_cluster().start(1).nodes[0]
    node.call("QADD", "mail", "payload")
    node.call("RPUSH", b"\xff\x00&=", b"\xfe", "a")
    cancel, own = "qjob?name=mail&action=cancel&all=1", f"http://127.0.0.1:{node.port + HTTP_OFFSET}"
    forged = [
        {},
        {"Origin": own},
        CONSOLE | {"Origin": "http://other.example"},
        CONSOLE | {"Origin": "null"},
        CONSOLE | {"Origin": own, "Sec-Fetch-Site": "same-site"},
        CONSOLE | {"Host": "other.example", "Origin": "http://other.example", "Sec-Fetch-Site": "same-origin"},
    ]
    for headers in forged:
        assert ask(node, cancel, method="POST", headers=headers)[0] == 403, headers
    assert [ask(node, cancel, method=method)[0] for method in ("GET", "OPTIONS", "PUT")] == [404, 405, 405]
    for query in ("name=mail", "name=mail&action=cancel", "name=mail&action=cancel&id=1&all=1", "action=pause", "name=mail&action=flushall"):
        assert ask(node, f"qjob?{query}", method="POST")[0] == 400, query
    assert [ask(node, path)[0] for path in ("jobs?name=mail", "samples?node=x", "samples?node=99")] == [400, 400, 503]
    for path in ("jobs?name=mail&state=x", "jobs?name=mail&state=dead&cursor=x", "queue?name=mail&db=x", "queue?name=%ff%00%26%3d"):
        assert ask(node, path)[1]["error"].startswith(("ERR", "WRONGTYPE")), path
    assert as_map(node.call("QINFO", "mail"))["waiting"] == 1 and audited(node) == []
    assert ask(node, f"{cancel}&db=1", method="POST") == (200, {"changed": 0})
    assert ask(node, cancel, method="POST", headers=CONSOLE | {"Origin": own}) == (200, {"changed": 1})
    ask(node, "qjob?name=a%0aforged&action=pause", method="POST")
    eventually(lambda: any("a\\nforged" in line for line in audited(node)), "a line break is escaped")

    # A key that is no text, by the name that the list gave it.
    (key,) = (key for key in ask(node, "keys?match=*")[1]["keys"] if key["type"] == "list")
    assert ask(node, f"key?name={key['id']}")[1]["value"] == ["\\xfe", "a"]


def test_the_wait_of_a_job_grows_in_an_idle_cluster(make_cluster):
    node = make_cluster().start(1).nodes[0]
    node.call("QADD", "mail", "payload")

    def waits():
        listed = [queue["counts"]["oldest-ms"] for queue in ask(node, "queues")[1].get("queues", [])]
        return listed and min(*listed, ask(node, "queue?name=mail")[1]["counts"]["oldest-ms"]) > 2000

    eventually(waits, "both pages show the wait", interval=0.2)


def test_a_renamed_command_is_no_action(make_cluster, tmp_path):
    config = tmp_path / "redis.conf"
    config.write_text('rename-command QJOB ""\n')
    node = make_cluster().add("--config", str(config))
    node.wait_answers()
    node.call("QADD", "mail", "payload")
    assert eventually(lambda: ask(node, "queue?name=mail")[1].get("name"), "it serves") == "mail"
    assert ask(node, "queue?name=mail")[1]["allowed"] == []
    assert "unknown command" in ask(node, "qjob?name=mail&action=pause", method="POST")[1]["error"]


@pytest.mark.extended
def test_both_ends_of_the_window_can_be_restored(make_cluster, tmp_path):
    node, location = make_cluster(["backup-keep=2"]).start(1).nodes[0], tmp_path / "backups"
    location.mkdir()
    node.call("CONFIG", "SET", "backup-to", str(location))
    starts = []
    for number in range(3):

        def window(number=number):
            found = ask(node, "cluster")[1]["nodes"][0]["report"]["backups"]
            is_new = found["since_ms"] and found["newest_base_ms"] not in starts and found["base_backups"] == min(2, number + 1)
            return is_new and found["complete_ms"] > found["newest_base_ms"] + 2000 and found

        found = eventually(window, "the base backup is in the window", timeout=90)
        starts.append(found["newest_base_ms"])
        assert found["since_ms"] == starts[max(0, number - 1)] + 1000
        for ms in (found["since_ms"], found["complete_ms"]):
            time = datetime.fromtimestamp(ms // 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
            done = subprocess.run([binary(), "restore", location, "--time", time], capture_output=True, text=True, timeout=60)
            assert done.returncode == 0, done.stderr
        node.call("SET", f"key{number}", "value")
        node.call("QUORATE", "BACKUP", "NOW")


def pages(node, name):
    cursor = "0"
    while True:
        status, page = ask(node, f"key?name={name}&cursor={cursor}")
        assert status == 200, page
        yield page
        if (cursor := page["cursor"]) == "0":
            return


def test_the_pages_of_a_value_have_each_element_once(make_cluster):
    node = make_cluster().start(1).nodes[0]
    words, text = [f"w{n:03}" for n in range(650)], "aЖ€" * 2000
    with node.connect() as c:
        c.call("SET", "string", text)
        for n, word in enumerate(words):
            c.send("XADD", "stream", f"{n + 1}-0", "f", word)
        assert all(c.receive() for _ in words)
        pairs = [part for word in words for part in (word, 1)]
        c.pipeline([("RPUSH", "list", *words), ("SADD", "set", *words), ("HSET", "hash", *pairs), ("ZADD", "zset", *pairs[::-1])])
    assert "".join(page["value"] for page in pages(node, "string")) == text
    assert [fields[1] for page in pages(node, "stream") for _, fields in page["value"]] == words[::-1]
    for name, step in [("list", 1), ("set", 1), ("hash", 2), ("zset", 2)]:
        found = [page["value"][::step] for page in pages(node, name)]
        assert len(found) == 7 and sorted(word for page in found for word in page) == words, name
    for name in ("string", "list", "set", "stream"):
        assert {ask(node, f"key?name={name}&cursor={cursor}")[0] for cursor in ("x", "-1", 2**64)} == {400}


def test_long_elements_and_names_are_truncated(make_cluster):
    node = make_cluster().start(1).nodes[0]
    long = "€" * 100_000
    with node.connect() as c:
        c.pipeline([("RPUSH", "list", long), ("SADD", "set", long), ("HSET", "hash", long, 1), ("ZADD", "zset", 1, long), ("QADD", "queue", long)])
        c.pipeline([("XADD", "stream", "1-1", long, *range(9999)), ("QADD", long, "job")])
    for name in ("list", "set", "hash", "zset"):
        (page,) = pages(node, name)
        assert (page["value"][0], page["cut"]) == (long[:1365], {"/0": 300_000})
        assert name == "list" or page["member_ttls_ms"] == [None]
    assert next(pages(node, "stream"))["cut"] == {"/0/1": 10_000, "/0/1/0": 300_000}
    assert ask(node, "key?name=queue")[1]["value"][0]["job"] == long[:1365]
    assert ask(node, "jobs?name=queue&state=waiting")[1]["jobs"][0]["cut"] == {"job": 300_000}
    listed = ask(node, "keys")[1]["keys"]
    assert [(key["name"], key["cut"], key["id"]) for key in listed if key["type"] != key["name"]] == [(long[:341], 300_000, None)]


def test_a_document_is_indented_and_a_large_one_is_read_in_part(make_cluster):
    node = make_cluster().start(1).nodes[0]

    def pretty(value):
        return json.dumps(value, indent=2, ensure_ascii=False)

    def shown(value):
        node.call("JSON.SET", "d", "$", json.dumps(value), timeout=60)
        status, found = ask(node, "key?name=d")
        assert status == 200 and len(found["value"]) < 140_000, found
        return found["value"], found["is_cut"]

    name = 'Ж",:[{\\\n'
    for value in ({"z": [1, {}, [], [None]], "1": 2**64 - 1, name: name}, [], "", 0.1):
        assert shown(value) == (pretty(value), False)
    deep = json.loads("[" * 100 + "0," * 5000 + "0" + "]" * 100)
    for value in (["Ж" * 20_000], deep, {"a": 1, name: [{"id": n, "text": "x" * 50} for n in range(10_000)]}):
        text, is_cut = shown(value)
        assert is_cut and len(text) > 5000 and pretty(value).startswith(text.removesuffix("…"))
    text, is_cut = shown({"long": "x" * 10**6, "wide": {f"member{n}": n for n in range(30_000)}, "last": 1})
    assert is_cut and "a string of 1000000 bytes" in text and "an object with 30000 members" in text and '"last": 1' in text
    node.call("ACL", "SETUSER", "plain", "on", ">word", "~*", "+@all", "-@json")
    assert ask(node, "key?name=d", "plain:word")[0] == 403
