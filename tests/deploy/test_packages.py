"""What is installed where there is no compiler: the Debian package, its service, and what the program says to a service manager."""

import re
import shutil
import socket
import subprocess
import urllib.request
from pathlib import Path

import pytest
from cluster import binary, eventually, free_ports

DEPLOY = Path(__file__).parent.parent.parent / "deploy"


def run(*line, **more):
    return subprocess.run([str(word) for word in line], capture_output=True, text=True, check=True, **more).stdout


@pytest.mark.skipif(shutil.which("dpkg-deb") is None, reason="only Debian makes its packages")
def test_the_package_holds_all_that_it_needs(tmp_path):
    run(DEPLOY / "deb" / "build", binary(), tmp_path)
    (package,) = tmp_path.glob("quorate_*.deb")
    root = tmp_path / "root"
    run("dpkg-deb", "--extract", package, root)
    version = run(root / "usr/bin/quorate", "--version", cwd="/")
    assert version.startswith("quorate ") and version == run(binary(), "--version")
    assert run("dpkg-deb", "--field", package, "Version").strip() == version.split()[1]
    assert "ca-certificates" in run("dpkg-deb", "--field", package, "Depends")
    pages = {page.name for page in (root / "usr/share/man/man1").iterdir()}
    assert {"quorate.1.gz", "quorate-server.1.gz", "quorate-recover.1.gz"} <= pages
    assert "_quorate" in (root / "usr/share/bash-completion/completions/quorate").read_text()
    # What is configured is understood: it starts, but for the folder that only the service may write to.
    settings = (root / "etc/quorate/quorate.toml").read_text().replace("/var/lib/quorate", str(tmp_path / "data"))
    (tmp_path / "quorate.toml").write_text(settings.replace("6379", str(next(free_ports()))))
    says_when_it_is_ready([root / "usr/bin/quorate", "server", "--config", tmp_path / "quorate.toml", "--found"], tmp_path)


def says_when_it_is_ready(line, folder):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(folder / "notify"))
        manager.settimeout(30)
        environment = {"NOTIFY_SOCKET": str(folder / "notify")}
        with subprocess.Popen([str(word) for word in line], env=environment, stderr=subprocess.DEVNULL) as node:
            try:
                assert manager.recv(100) == b"READY=1"
                node.terminate()
                assert manager.recv(100) == b"STOPPING=1"
                assert node.wait(20) == 0
            finally:
                node.kill()


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="there is no systemd here")
def test_the_service_is_understood(tmp_path):
    text = (DEPLOY / "quorate.service").read_text().replace("/usr/bin/quorate", binary())
    (tmp_path / "quorate.service").write_text(text)
    said = subprocess.run(["systemd-analyze", "--man=no", "verify", tmp_path / "quorate.service"], capture_output=True, text=True)
    ours = [line for line in said.stderr.splitlines() if "quorate.service" in line]
    assert said.returncode == 0 and not ours, said.stderr


@pytest.mark.skipif(shutil.which("promtool") is None, reason="no promtool: run tests/install-tools")
def test_alerts_come_when_they_should():
    assert "SUCCESS" in run("promtool", "check", "rules", DEPLOY / "prometheus" / "alerts.yml")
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
