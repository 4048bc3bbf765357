"""`quorate torture` keeps its own promises: it attacks, it finds nothing where nothing is, and it sees what is broken."""

import json
import os
import re
import shutil
import subprocess
import time

import pytest
from support.cluster import binary, eventually
from support.resp_client import Connection

KINDS = {"kill", "kill-all", "stop", "restart", "transfer", "partition", "one-way", "slow"}
DISK_KINDS = {"power-loss", "disk-full", "damage", "damage-several"}
WORKLOADS = {"jobs", "json", "filters", "search"}
# Judges promises, not the machine: nodes may take their time to start when it is busy.
PATIENT = ["--heal-within", "120"]


def torture(folder, *args):
    """Starts it; it writes JSON to its output, and progress beside it."""
    command = [binary(), "torture", "--json", "--keep", str(folder), *PATIENT, *args]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def result(process, timeout=300):
    out, err = process.communicate(timeout=timeout)
    assert process.returncode in (0, 1), err
    assert out, err
    return process.returncode, json.loads(out)


def verdicts(report):
    return {row["promise"]: row["verdict"] for row in report["verdicts"]}


def broken(report):
    return {promise for promise, verdict in verdicts(report).items() if verdict != "kept"}


def workloads(report, verdict):
    """The workloads that have this verdict."""
    return {row["workload"] for row in report["workloads"] if row["verdict"] == verdict}


def test_all_faults_and_every_promise_is_kept(tmp_path, figures):
    code, report = result(torture(tmp_path / "run", "--seconds", "20", "--seed", "1"))
    assert (code, report["violations"], broken(report)) == (0, 0, set()), report["verdicts"]
    assert set(verdicts(report)) == {
        "no-lost-ack",
        "linearizable",
        "honest-errors",
        "one-leader",
        "session-reads",
        "equal-digests",
        "heals",
        "no-silent-corruption",
        "bounded",
    }
    assert sum(report["faults"].values()) >= 6, report["faults"]
    assert set(report["faults"]) <= KINDS | DISK_KINDS and len(report["faults"]) >= 4, report["faults"]
    assert set(report["faults_left_out"]) <= DISK_KINDS | {"move", "zone-loss", "majority-loss"} and all(report["faults_left_out"].values())
    assert 0 < report["memory"]["peak_bytes"] < report["memory"]["limit_bytes"]
    operations = report["operations"]
    assert operations["acknowledged"] > 500 and operations["lost"] == 0, operations
    # Of the 30 kinds, the deletions from filters are so rare that a slow run can lack them.
    assert len({"filter deletions", *operations["by_kind"]}) == 30, operations
    assert workloads(report, "kept") == WORKLOADS and all(row["progress"] for row in report["workloads"]), report["workloads"]
    assert 0 <= report["restored_ms"] < 60_000
    history = (tmp_path / "run" / "history.jsonl").read_text().splitlines()
    assert len(history) == operations["total"]
    figures(faults=report["faults"], operations=operations["total"], longest_pause_ms=report["pauses"]["longest_ms"])
    shutil.rmtree(tmp_path / "run")


@pytest.mark.extended
def test_transactions_over_shards_keep_every_promise(tmp_path):
    code, report = result(torture(tmp_path / "run", "--seconds", "10", "--seed", "3", "--shards", "4", "--set", "shard-logs=separate", "--network", "proxy"))
    assert (code, report["shards"], broken(report)) == (0, 4, set()), report["verdicts"]
    assert workloads(report, "kept") == WORKLOADS, report["workloads"]
    assert report["restored_ms"] is not None and "--shards 4" in (tmp_path / "run" / "README.txt").read_text()
    shutil.rmtree(tmp_path / "run")


@pytest.mark.extended
def test_a_lost_majority_of_a_group_is_recovered_without_a_lost_write(tmp_path):
    groups = [word for pair in ("shard-placement=spread", "shard-groups=2", "replication-factor=3") for word in ("--set", pair)]
    args = ["--seconds", "8", "--seed", "1", "--nodes", "6", "--shards", "4", "--clients", "6", "--faults", "majority-loss,move"]
    code, report = result(torture(tmp_path / "run", *args, *groups, "--network", "proxy"))
    assert (code, broken(report)) == (0, set()), report["verdicts"]
    assert workloads(report, "not run") == {"search"}, report["workloads"]
    assert "--set 'shard-groups=2'" in (tmp_path / "run" / "README.txt").read_text()
    shutil.rmtree(tmp_path / "run")


@pytest.mark.extended
def test_writes_that_vanish_are_noticed(tmp_path):
    """Somebody deletes everything behind its back, which looks as if acknowledged writes were lost."""
    process = torture(tmp_path / "run", "--seconds", "8", "--faults", "transfer", "--seed", "2", "--network", "proxy")
    started = process.stderr.readline()
    host, port = re.search(r"first one on ([\d.]+):(\d+)", started).groups()
    until = time.monotonic() + 6
    with Connection((host, int(port)), 10) as saboteur:
        eventually(lambda: len(saboteur.call("KEYS", "note:*")) >= 10, "clients have written")
        assert saboteur.call("FLUSHALL") == "OK"
        # A READONLY connection would notice that only by using one counter right before and behind. So the counters keep going back.
        for value in range(1_000_000, 0, -1000):
            assert saboteur.call("MSET", *[word for n in range(3) for word in (f"counter:{n}", value)]) == "OK"
            if time.monotonic() > until:
                break
            time.sleep(0.02)
    code, report = result(process)
    assert code == 1
    assert {"no-lost-ack", "linearizable", "session-reads"} <= broken(report), report["verdicts"]
    assert verdicts(report)["one-leader"] == verdicts(report)["equal-digests"] == "kept", "the nodes agree about it"
    assert report["operations"]["lost"] > 0
    folder = tmp_path / "run"
    lines = (folder / "violations.txt").read_text().splitlines()
    note = int(re.search(r"note:(\d+)", next(line for line in lines if line.startswith("no-lost-ack")))[1])
    assert f'"note":{note}' in (folder / "history.jsonl").read_text(), "the way that README.txt shows"
    assert "--seed 2" in (folder / "README.txt").read_text()
    assert report["folder"] == str(folder)
    shutil.rmtree(folder)


@pytest.mark.skipif(not shutil.which("redis-server"), reason="no redis-server: run tools/install-tools")
@pytest.mark.extended
def test_redis_with_sentinel_loses_acknowledged_writes_in_partitions(tmp_path, figures):
    """The attack is one: a primary that is cut off acknowledges what its successor never gets."""
    args = ["--seconds", "45", "--faults", "partition", "--seed", "1", "--target", "redis-sentinel"]
    code, report = result(torture(tmp_path / "run", *args))
    assert workloads(report, "not run") == WORKLOADS, report["workloads"]
    if code == 0:
        assert report["operations"]["lost"] == 0, report["operations"]
        pytest.skip("on this machine Sentinel named no successor while a primary was cut off: Redis had nothing to lose")
    assert "no-lost-ack" in broken(report), report["verdicts"]
    operations = report["operations"]
    assert 0 < operations["lost"] < operations["unique_acknowledged"], operations
    figures(lost=operations["lost"], of=operations["unique_acknowledged"], faults=report["faults"])
    shutil.rmtree(tmp_path / "run")


def test_what_cannot_be_done_is_refused_at_once(tmp_path):
    (tmp_path / "file").write_text("")
    for args, reason in (
        (["--faults", "earthquake"], "one-way"),
        (["--target", "redis-sentinel", "--shards", "2"], "only for Quorate"),
        (["--tls", "--regions", "2"], "cannot be used with"),
        (["--tls", "--network", "proxy", "--faults", "partition"], "needs network namespaces"),
        (["--upgrade-from", str(tmp_path / "missing"), "--network", "proxy", "--faults", "kill"], "no such file"),
        (["--keep", str(tmp_path)], "not empty"),
        (["--target", "redis-sentinel", "--nodes", "2"], "at least 3"),
    ):
        environment = {**os.environ, "TMPDIR": str(tmp_path)}
        done = subprocess.run([binary(), "torture", *args], capture_output=True, text=True, timeout=60, env=environment)
        assert done.returncode != 0 and reason in done.stderr, (args, done.stderr)


@pytest.mark.extended
@pytest.mark.shared_log
def test_two_regions_keep_their_promises(tmp_path):
    code, report = result(torture(tmp_path / "run", "--regions", "2", "--seconds", "15", "--clients", "12", "--seed", "1"))
    assert (code, broken(report)) == (0, set()), report["verdicts"]
    assert {"as-of", "prefix", "one-writer", "honest-rpo"} <= set(verdicts(report)) and report["acknowledged"] > 50
    assert any("takeover" in event for event in report["events"]), report["events"]


@pytest.mark.extended
@pytest.mark.shared_log
def test_a_standby_takes_over_by_itself_between_disk_faults(tmp_path):
    if os.geteuid() != 0 or not os.access("/dev/fuse", os.W_OK):
        pytest.skip("disk faults need root and FUSE")
    options = ["--regions", "2", "--arbiter", "--faults", "power-loss,disk-full,damage", "--seconds", "60", "--clients", "6", "--seed", "1"]
    code, report = result(torture(tmp_path / "run", *options))
    assert (code, broken(report)) == (0, set()), report["verdicts"]
    assert report["node_faults"] > 0 and any("takeover" in event for event in report["events"]), report


def test_an_arbiter_needs_two_regions(tmp_path):
    process = torture(tmp_path / "run", "--arbiter")
    assert "--arbiter needs --regions 2" in process.communicate(timeout=60)[1] and process.returncode != 0


@pytest.mark.extended
@pytest.mark.shared_log
def test_three_active_regions_keep_their_promises(tmp_path):
    code, report = result(torture(tmp_path / "run", "--regions", "3", "--nodes", "1", "--seconds", "10", "--clients", "9", "--seed", "1"))
    assert (code, broken(report)) == (0, set()), report["verdicts"]
    assert {"converged", "accounted", "linearizable"} <= set(verdicts(report)) and report["acknowledged"] > 50
