"""What only a gateway node decides: renamed and protected commands, secrets, and the reports of jobs."""

import pytest
from support.cluster import eventually
from support.logins import launch
from support.resp_client import ErrorReply

pytestmark = pytest.mark.slow_elections

SCRIPT = "return redis.call(unpack(ARGV))"


def stored(node):
    return b"".join(path.read_bytes() for path in node.folder.rglob("*") if path.is_file())


def test_a_renamed_command_has_its_new_name_on_every_path(make_cluster, tmp_path):
    config = tmp_path / "redis.conf"
    config.write_text('rename-command FLUSHALL ""\nrename-command INCR COUNT\n')
    node = launch(make_cluster(), "--config", str(config))
    once = ["ONCE", node.call("ONCE"), 1]
    assert node.call(*once, "COUNT", "n") == 1
    assert node.call("EVAL", SCRIPT, 0, "COUNT", "n") == 2
    node.call("QADD", "jobs", "COUNT n", "CALL")
    eventually(lambda: node.call("GET", "n") == b"3", "the job has run")
    for line in (
        [*once, "FLUSHALL"],
        ["EVAL", SCRIPT, 0, "FLUSHALL"],
        ["EVAL", SCRIPT, 0, "QADD", "jobs", "FLUSHALL", "CALL"],
        ["QADD", "jobs", "ONCE 1 1 FLUSHALL", "CALL"],
        ["QSAGA", "jobs", "saga", "STEP", "x", "UNDO", "FLUSHALL", "CALL"],
    ):
        with pytest.raises(ErrorReply, match=r"(?i)unknown|CALL needs"):
            node.call(*line)
    node.call("QADD", "jobs", f'EVAL "{SCRIPT}" 0 FLUSHALL', "CALL", "ID", "flush")
    eventually(lambda: b"dead" in node.call("QINFO", "jobs", "ID", "flush"), "the job has failed")

    node.terminate()
    config.write_text("")
    node.restart()
    eventually(lambda: node.call("EVAL", SCRIPT, 0, "INCR", "n") == 4, "scripts have the real name again")


def test_debug_and_passwords_stop_at_the_gateway(make_cluster):
    node = make_cluster(["slowlog-log-slower-than=0", "enable-debug-command=no", "segment-size=1mb"]).start(1).nodes[0]
    once = ["ONCE", node.call("ONCE")]
    for line in ([*once, 1, "DEBUG", "POPULATE", 1], ["QADD", "jobs", "DEBUG POPULATE 1", "CALL"]):
        with pytest.raises(ErrorReply, match="DEBUG command not allowed"):
            node.call(*line)
    for line in (
        ["ACL", "SETUSER", "ann", "on >hunter2 ~app:*"],
        ["ACL", "SETUSER", "ann on >hunter2"],
        ["ACL", "SETUSER", "default", "<other", "on >hunter2"],
        [*once, 1, "AUTH", "hunter2"],
        [*once, 1, "CONFIG", "SET", "requirepass", "hunter2"],
        [*once, 1, "AUHT", "hunter2"],
        ["QADD", "jobs", "ACL SETUSER ann >hunter2", "CALL"],
        ["QADD", "jobs", "AUTH hunter2", "CALL"],
    ):
        with pytest.raises(ErrorReply):
            node.call(*line)
    assert node.call(*once, 1, "ACL", "SETUSER", "bob", "on", ">hunter2") == "OK"
    assert node.call("AUTH", "bob", "hunter2") == "OK"
    assert "hunter2" not in str(node.call("SLOWLOG", "GET", 100)) + node.log()
    assert b"bob" in stored(node) and b"hunter2" not in stored(node)


def test_jobs_are_counted_audited_and_in_the_acl_log(make_cluster):
    node = make_cluster().start(1).nodes[0]
    node.call("ACL", "SETUSER", "app", "on", ">password", "~app:*", "+@all")
    with node.connect() as app:
        app.call("AUTH", "app", "password")
        for text in ("INCRBY app:n 2", "SWAPDB 1 2", "DEL secret"):
            app.call("QADD", "app:jobs", text, "CALL")
    eventually(lambda: node.info("commandstats").get("cmdstat_incrby", "").startswith("calls=1,"), "the job is counted")
    eventually(lambda: any("SWAPDB 1 2" in line and "user=app" in line for line in node.log().splitlines()), "it is audited")
    eventually(lambda: any(b"secret" in entry for entry in node.call("ACL", "LOG")), "the refusal is in the ACL log")
