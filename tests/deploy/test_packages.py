"""The systemd service, the alerts, the Grafana dashboard and `quorate check`. test_dist.py installs the packages."""

import re
import shutil
import subprocess
import urllib.request
from pathlib import Path

import pytest
from support.cluster import binary, eventually

DEPLOY = Path(__file__).parent.parent.parent / "deploy"


def run(*line, **more):
    return subprocess.run([str(word) for word in line], capture_output=True, text=True, check=True, **more).stdout


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="there is no systemd here")
def test_the_service_is_understood(tmp_path):
    text = (DEPLOY / "quorate.service").read_text().replace("/usr/bin/quorate", binary())
    (tmp_path / "quorate.service").write_text(text)
    said = subprocess.run(["systemd-analyze", "--man=no", "verify", tmp_path / "quorate.service"], capture_output=True, text=True)
    ours = [line for line in said.stderr.splitlines() if "quorate.service" in line]
    assert said.returncode == 0 and not ours, said.stderr


@pytest.mark.skipif(shutil.which("promtool") is None, reason="no promtool: run tools/install-tools")
def test_the_alert_rules_are_valid():
    assert "SUCCESS" in run("promtool", "check", "rules", DEPLOY / "prometheus" / "alerts.yml")


@pytest.mark.extended
@pytest.mark.skipif(shutil.which("promtool") is None, reason="no promtool: run tools/install-tools")
def test_alerts_come_when_they_should():
    run("promtool", "test", "rules", DEPLOY / "prometheus" / "alerts-test.yml")


def test_alerts_and_board_ask_for_what_there_is(cluster):
    cluster.nodes[0].call("QADD", "mail", "hello")

    def names():
        with urllib.request.urlopen(f"http://127.0.0.1:{cluster.nodes[0].port + 3000}/metrics") as answer:
            there = set(re.findall(r"^(quorate_\w+)", answer.read().decode(), re.MULTILINE))
        return there if "quorate_jobs" in there else None

    there = eventually(names, "the queue is told of")
    for asks in (DEPLOY / "prometheus" / "alerts.yml", DEPLOY / "grafana" / "quorate.json"):
        asked = set(re.findall(r"\bquorate_\w+", asks.read_text()))
        asked -= set(re.findall(r"\bquorate_proxy_\w+", (DEPLOY.parent / "docs" / "reference" / "metrics.md").read_text()))
        # Only an active-active region has samples of it; tests/regions checks them.
        asked.discard("quorate_region_connected")
        assert asked and asked <= there, asked - there


def test_check_says_what_is_wrong(cluster, tmp_path):
    node = cluster.nodes[1]
    line = [binary(), "check", "--addr", f"127.0.0.1:{node.port}", "--data-dir", str(tmp_path / "data")]
    said = subprocess.run(line, capture_output=True, text=True)
    assert "voters: 3: 1 of them may fail" in said.stdout and "fsync takes" in said.stdout
    # A slow disk is the machine's affair.
    assert [line for line in said.stdout.splitlines() if line.startswith("BAD") and " disk: " not in line] == []
    cluster.nodes[2].kill()
    said = subprocess.run(line, capture_output=True, text=True)
    assert said.returncode == 1 and "node 3" in said.stdout, said.stdout
