"""Searches in read-only transactions and scripts see the same instant as their other reads. Everywhere else they are refused."""

import hashlib
import itertools
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from support.cluster import SLOW_ELECTIONS, Cluster
from support.resp_client import ErrorReply, as_map

CREATE = ["FT.CREATE", "docs", "PREFIX", 1, "d:", "SCHEMA", "color", "TAG", "n", "NUMERIC"]
RED = ["FT.SEARCH", "docs", "@color:{red}", "NOCONTENT", "TIMEOUT", 0]
FOUND = [1, b"d:1"]
BODY = "return redis.call('Ft.Search', 'docs', '@color:{red}', 'NOCONTENT', 'TIMEOUT', 0)"
BY_ARGUMENTS = "return redis.call(unpack(ARGV))"
NO_WRITES = "#!lua flags=no-writes\n"
REFUSED = "ERR a search cannot run here"
NUMBERS = itertools.count()


def library(name, flags="'no-writes'"):
    return f"#!lua name={name}\nredis.register_function{{function_name='{name}', callback=function() {BODY} end, flags={{{flags}}}}}"


def new_script(source):
    """A source that is not cached, and its SHA-1."""
    source += f" --{next(NUMBERS)}"
    return source, hashlib.sha1(source.encode()).hexdigest()


def transaction(client, *lines):
    return client.pipeline([["MULTI"], *lines, ["EXEC"]])[-1]


@pytest.fixture(scope="module", params=[1, 3], ids=["one-log", "three-logs"])
def shared(request, tmp_path_factory):
    settings = [f"shards={request.param}", "shard-logs=separate", "appendfsync=everysec", "write-timeout=60000", "script-steps-max=100000000"]
    # Under this policy a follower sends other read-only transactions and scripts through the log.
    with Cluster(tmp_path_factory.mktemp("search"), [*SLOW_ELECTIONS, *settings, "maxmemory-policy=allkeys-lru"]) as cluster:
        yield cluster.start(3)
        cluster.assert_digests_equal()
        assert not cluster.complaints()


@pytest.fixture
def client(shared, show_logs_of):
    """A connection to a follower. There is one red document."""
    show_logs_of(shared)
    with shared.others(shared.leader())[0].connect(timeout=90) as connection:
        assert connection.pipeline([["FLUSHALL"], CREATE, ["HSET", "d:1", "color", "red", "n", 1]]) == ["OK", "OK", 2]
        yield connection


def test_queries_reply_as_they_do_alone(client):
    aggregate = ["FT.AGGREGATE", "docs", "*", "LOAD", 1, "@n", "TIMEOUT", 0]
    lines = [RED, aggregate, ["FT.TAGVALS", "docs", "color"], ["FT._LIST"], ["HGET", "d:1", "n"], ["DBSIZE"], ["FT.SEARCH", "none", "*"]]
    together = transaction(client, *lines)
    assert repr(together) == repr(client.pipeline(lines))
    assert client.pipeline([["EVAL_RO", BY_ARGUMENTS, 0, *line] for line in lines[:3]]) == together[:3]
    for info in (transaction(client, ["FT.INFO", "docs"])[0], client.call("EVAL_RO", BY_ARGUMENTS, 0, "FT.INFO", "docs")):
        assert int(as_map(info)["num_docs"]) == 1
    assert "cursor" in str(transaction(client, [*aggregate, "WITHCURSOR"])[0]).lower()


@pytest.mark.parametrize("protocol", [2, 3])
def test_the_default_pipeline_of_redis_py(client, protocol):
    with redis.Redis(*client.address, protocol=protocol, socket_timeout=90) as r:
        assert r.pipeline().execute_command(*RED).hget("d:1", "n").execute()[1] == b"1"
        assert r.eval_ro(BODY, 0) == FOUND
        assert r.eval_ro(f"redis.setresp(3) {BODY}.map ~= nil and 1", 0) == 1


def test_scripts_search_right_after_they_are_loaded(client, shared):
    for head, call in [("", "EVALSHA_RO"), (NO_WRITES, "EVALSHA"), ("", "FCALL_RO"), ("", "FCALL")]:
        for way in ("pipeline", "transaction", "other node"):
            (source, sha), name = new_script(head + BODY), f"f{next(NUMBERS)}"
            load, line = (["SCRIPT", "LOAD", source], [call, sha, 0]) if "SHA" in call else (["FUNCTION", "LOAD", library(name)], [call, name, 0])
            if way == "pipeline":
                assert client.pipeline([load, line])[-1] == FOUND
            elif way == "transaction":
                assert client.pipeline([load, ["MULTI"], line, ["EXEC"]])[-1] == [FOUND]
            else:
                shared.leader().call(*load, timeout=90)
                assert client.call(*line) == FOUND
    assert client.pipeline([["EVALSHA_RO", "0" * 40, 0]])[0].code == "NOSCRIPT"


def test_a_script_that_searches_is_cached_if_it_compiles(client):
    (source, sha), (broken, broken_sha) = new_script(BODY), new_script(BODY + ")")
    assert client.pipeline([["EVAL_RO", source, 0], ["EVALSHA_RO", sha, 0]]) == [FOUND, FOUND]
    error, exists = client.pipeline([["EVAL_RO", broken, 0], ["SCRIPT", "EXISTS", sha, broken_sha]])
    assert "compiling" in str(error)
    assert exists == [1, 0]


def test_searches_keep_their_place_in_a_pipeline(client):
    for lines in ([["MULTI"], RED, ["EXEC"]], [["EVAL_RO", BODY, 0]], [["EVAL", NO_WRITES + BODY, 0]]):
        for before in ([], [["FT.DROPINDEX", "docs"], CREATE]):
            found = client.pipeline([*before, ["HSET", "d:2", "color", "red"], *lines, ["DEL", "d:2"]])[-2]
            assert (found[0] if len(lines) > 1 else found) == [2, b"d:1", b"d:2"]


def test_watch_and_session_commands(client, shared):
    client.call("WATCH", "d:1", "d:2")
    assert transaction(client, RED) == [FOUND]
    client.call("WATCH", "d:1", "d:2")
    shared.leader().call("HSET", "d:2", "color", "blue", timeout=90)
    assert transaction(client, RED) is None
    client.call("SELECT", 1)
    assert transaction(client, ["CLIENT", "SETNAME", "x"], ["EXISTS", "d:1"], ["SELECT", 0], RED) == ["OK", 0, "OK", FOUND]
    assert client.call(*RED) == FOUND


def test_a_document_expires_for_searches_and_reads_at_once(client):
    for expire in (["PEXPIRE", "d:1", 30], ["HPEXPIRE", "d:1", 30, "FIELDS", 1, "color"]):
        client.pipeline([["HSET", "d:1", "color", "red", "n", 1], expire])
        gone = time.monotonic() + 0.05
        while time.monotonic() < gone:
            assert transaction(client, RED, ["HGET", "d:1", "color"]) in ([FOUND, b"red"], [[0], None])
        assert transaction(client, RED, ["HGET", "d:1", "color"]) == [[0], None]


def test_a_script_reads_the_keys_that_it_finds_while_they_are_renamed(client, shared):
    def rename():
        with shared.leader().connect(timeout=90) as writer:
            for n in range(1, 60):
                writer.call("RENAME", f"d:{n}", f"d:{n + 1}")

    script = BODY.replace("return", "local found =") + " return {found[1], redis.call('HGET', found[2], 'color')}"
    with ThreadPoolExecutor() as pool:
        renaming = pool.submit(rename)
        for _ in range(60):
            assert client.call("EVAL_RO", script, 0) == [1, b"red"]
        renaming.result()


def test_a_transaction_that_searches_and_writes_has_no_effect(client):
    writes = [["DEL", "d:1"], ["EVAL", BY_ARGUMENTS, 0, "DEL", "d:1"], ["FT.DROPINDEX", "docs"], ["CONFIG", "SET", "maxmemory", 1], ["SCRIPT", "FLUSH"]]
    for write in [*writes, ["PUBLISH", "c", "m"], ["ONCE", client.call("ONCE"), 1]]:
        for lines in ([write, RED], [RED, write]):
            assert str(transaction(client, *lines)).startswith("EXECABORT Transaction discarded because of: a transaction that searches"), lines
    for line in (["FT.DROPINDEX", "docs", "DD"], ["FT.CURSOR", "READ", "docs", 1]):
        assert transaction(client, ["DEL", "d:1"], line).code == "EXECABORT"
    assert "Write commands are not allowed" in str(transaction(client, RED, ["EVAL_RO", BY_ARGUMENTS, 0, "DEL", "d:1"])[1])
    assert client.call(*RED) == FOUND
    assert transaction(client, ["FT.DROPINDEX", "docs"], CREATE) == ["OK", "OK"]


def test_apply_and_snapshots_refuse_a_search(client):
    client.call("FUNCTION", "LOAD", library("writing", flags=""))
    lines = [["EVAL", BODY, 0], ["FCALL", "writing", 0], ["EVAL_RO", BODY.replace("Ft.", "F' .. 't."), 0]]
    lines += [["ONCE", client.call("ONCE"), 1, *line] for line in (RED, ["EVAL_RO", BODY, 0])]
    lines += [["QADD", "q", "FT.INFO docs", "CALL"], ["QSAGA", "q", "s", "STEP", "FT.INFO docs", "CALL"]]
    for line, reply in zip(lines, client.pipeline(lines), strict=True):
        assert str(reply).startswith(REFUSED), line
    _, direct, by_script = client.pipeline([["QUORATE", "SNAPSHOT"], RED, ["EVAL_RO", BODY, 0]])
    assert "not allowed in a snapshot" in str(direct)
    assert str(by_script).startswith(REFUSED)


def test_the_user_needs_all_keys_of_the_index(client):
    client.call("ACL", "SETUSER", "narrow", "on", "nopass", "+@all", "~d:1")
    client.call("AUTH", "narrow", "any")
    assert transaction(client, RED)[0].code == "NOPERM"
    with pytest.raises(ErrorReply, match=r"NOPERM|ACL failure"):
        client.call("EVAL_RO", BODY, 0)


@pytest.mark.extended_except("three-logs")
def test_searches_count_against_the_budget_of_a_script(client):
    loop = "for n = 1, 50000 do redis.pcall(unpack(ARGV)) end return 1"
    assert client.call("EVAL_RO", loop, 0, "HGET", "d:1", "n") == 1
    with pytest.raises(ErrorReply, match="steps"):
        client.call("EVAL_RO", loop, 0, "FT.TAGVALS", "docs", "color")
