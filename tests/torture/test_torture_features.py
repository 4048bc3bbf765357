"""`quorate torture` finds a bug that is injected into job queues, JSON documents, filters or search, and it runs with TLS."""

import re
import shutil

import pytest
from support import network
from support.injection import require_injectable_bugs
from support.resp_client import Connection
from test_torture import WORKLOADS, broken, result, torture, workloads

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    ("bug", "workload", "faults", "evidence"),
    [
        ("LateAckCounts", "jobs", "transfer", r"job \d+"),
        ("JsonMemberNotIndexed", "json", "transfer", r"document \d+, field"),
        ("OlderBloomLayersIgnored", "filters", "transfer", r"bloom:\d+ lacks"),
        ("DisplacedFingerprintLost", "filters", "transfer", r"cuckoo:\d+ lacks"),
        ("SearchSkipsReadIndex", "search", "partition", r"batch \d+: no instant explains"),
    ],
)
def test_a_workload_finds_its_bug(tmp_path, monkeypatch, bug, workload, faults, evidence):
    require_injectable_bugs()
    monkeypatch.setenv("QUORATE_INJECT_BUG", bug)
    # A bug shows only if a request meets it. A slow machine sends few requests, so a run may miss it.
    for seed in range(1, 9):
        options = ["--seconds", "10", "--seed", str(seed), "--faults", faults, "--network", "proxy"]
        code, report = result(torture(tmp_path / "run", *options))
        if code != 0:
            break
        shutil.rmtree(tmp_path / "run")
    assert (code, workloads(report, "BROKEN")) == (1, {workload}), report["workloads"]
    assert re.search(f"{workload} workload: .*{evidence}", (tmp_path / "run" / "violations.txt").read_text())
    shutil.rmtree(tmp_path / "run")


@pytest.mark.parametrize("kind", ["namespaces", "proxy"])
def test_every_promise_is_kept_with_tls(tmp_path, kind):
    if kind == "namespaces" and network.why_not():
        pytest.skip(network.why_not())
    process = torture(tmp_path / "run", "--tls", "--seconds", "15", "--seed", "1", "--network", kind)
    host, port = re.search(r"first one on ([\d.]+):(\d+)", process.stderr.readline()).groups()
    with Connection((host, int(port)), 10) as observer:
        bus = observer.call("CONFIG", "GET", "tls-cluster")

    code, report = result(process)
    assert (code, broken(report), workloads(report, "kept")) == (0, set(), WORKLOADS), report["verdicts"]
    assert report["tls"] and bus == [b"tls-cluster", b"yes"]
    assert ("partition" in report["faults_left_out"]) == (kind == "proxy"), report["faults_left_out"]
    assert "--tls" in (tmp_path / "run" / "README.txt").read_text()
    shutil.rmtree(tmp_path / "run")
