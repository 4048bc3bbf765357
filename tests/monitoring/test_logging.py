"""The audit records of jobs, and the rate limit for warnings."""

import re

import pytest
from support.cluster import eventually

pytestmark = pytest.mark.slow_elections


def of_jobs(cluster):
    return [line for node in cluster.nodes for line in node.log().splitlines() if "quorate_audit" in line and "client=job" in line]


def test_a_job_is_audited_once_with_its_entry_and_not_at_replay(make_cluster):
    cluster = make_cluster(["shards=1"]).start(3)
    leader = cluster.leader()
    leader.call("ACL", "SETUSER", "app", "on", "nopass", "~*", "+@all")
    with cluster.others(leader)[0].connect() as c:
        eventually(lambda: c.call("AUTH", "app", "any"), "the user exists")
        for text in (f"ACL SETUSER new #{'a' * 64}", "EVAL \"redis.call('SWAPDB', 1, 2)\" 0", "SET done 1"):
            c.call("QADD", "jobs", text, "CALL")
    eventually(lambda: leader.call("GET", "done"), "the jobs have run")
    for node in cluster.nodes:
        node.kill()
    user, swap = lines = of_jobs(cluster)
    assert "SETUSER new" in user and "aaaa" not in user and "SWAPDB 1 2" in swap and all("user=app" in line for line in lines)
    for node in cluster.nodes:
        node.launch()
    for node in cluster.nodes:
        eventually(lambda node=node: node.call("GET", "done"), "the log is replayed")
    assert of_jobs(cluster) == lines


def test_a_flood_of_audited_commands_in_a_job_hides_none(make_cluster):
    cluster = make_cluster(["shards=1"]).start(1)
    (node,) = cluster.nodes
    script = "for n = 1, 3000 do redis.pcall('SWAPDB', 1, ('x'):rep(2000)) end redis.call('FLUSHDB')"
    node.call("QADD", "jobs", f'EVAL "{script}" 0', "CALL")
    eventually(lambda: node.call("DBSIZE") == 0, "the job has run")
    lines = "\n".join(of_jobs(cluster))
    assert lines.count("SWAPDB 1 x") + int(re.search(r"SWAPDB \((\d+) more calls", lines)[1]) == 3000
    assert "FLUSHDB (1 more calls)" in lines


def test_repeated_warnings_are_counted_and_others_are_logged(make_cluster):
    (node,) = make_cluster(["shards=1"]).start(1).nodes
    with node.connect() as c:
        c.pipeline([("EVAL", "redis.log(redis.LOG_WARNING, ARGV[1])", 0, text) for text in ["again"] * 90 + ["something else"]])
        c.pipeline([("FLUSHDB",)] * 200)
    node.terminate()
    log = node.log()
    logged, suppressed = log.count("script: again"), re.findall(r"suppressed (\d+) similar lines.*: again", log)
    assert logged <= 10 and logged + sum(map(int, suppressed)) == 90
    assert "something else" in log and log.count("FLUSHDB") == 200


def test_refused_commands_leave_no_password_in_the_logs(make_cluster):
    (node,) = make_cluster(["slowlog-log-slower-than=0"]).start(1).nodes
    commands = [
        ("CONFIG", "SET", "requirpass", "hunter2"),
        ("CONFIG", "SET", "backup-to", "s3://key:hunter2@bucket/x"),
        ("CONFIG", "SET", "origin", "o: http://user:hunter2@127.0.0.1:1/"),
        ("QUORATE", "REGION", "JOIN", "redis://user:hunter2@127.0.0.1:1"),
        ("QUORATE", "REGION", "JOIN", "redis://127.0.0.1:1?password=hunter2"),
        ("CONFIG", "SET", "maxclients", "777"),
    ]
    with node.connect() as connection:
        connection.pipeline(commands)
    eventually(lambda: "CONFIG SET maxclients 777" in node.log(), "the commands are audited")
    assert node.log().count("(redacted)") >= 5 and "hunter2" not in node.log() + str(node.call("SLOWLOG", "GET", -1))
