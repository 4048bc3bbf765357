"""The commands of docs/operations/install.md for a first and a second node, as printed, on the packaged configuration and service.

Each machine is a directory and a network namespace. `systemctl`, `scp` and the commands that need the user `quorate` are stand-ins.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys

import pytest
from support.cluster import REPOSITORY, binary
from support.network import Network, why_not

DEPLOY = REPOSITORY / "deploy"
PATHS = ("/etc/quorate", "/var/lib/quorate")
# Starts the service as its unit says, and returns when the node reports that it is ready.
SYSTEMCTL = f"""#!{sys.executable}
import os, re, socket, subprocess, sys
from pathlib import Path
assert sys.argv[1:] == ["start", "quorate"]
root = Path(os.environ["ROOT"])
unit = dict(re.findall(r"^(\\w+)=-?(.*)$", (root / "quorate.service").read_text(), re.MULTILINE))
variables = dict(line.split("=", 1) for line in Path(unit["EnvironmentFile"]).read_text().splitlines())
manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
manager.bind("\\0notify")
manager.settimeout(30)
log = open(root / "journal", "w")
node = subprocess.Popen(unit["ExecStart"].split(), env=variables | {{"NOTIFY_SOCKET": "@notify"}}, stdout=log, stderr=log)
(root / "pid").write_text(str(node.pid))
assert manager.recv(100) == b"READY=1"
"""
STAND_INS = {
    "systemctl": SYSTEMCTL,
    # The remote path has been mapped to this machine's directory.
    "scp": '#!/bin/sh\nexec cp "$1" "$ROOT/../${2%%:*}${2#*:"$ROOT"}" "$3"\n',
    "chown": '#!/bin/sh\n[ "$1" = quorate:quorate ] && [ -e "$2" ]\n',
    "adduser": "#!/bin/sh\n",
    "install": '#!/bin/sh\n[ "$1 $2 $3 $4 $5" = "-d -o quorate -g quorate" ] && shift 5 && mkdir -p "$@"\n',
}


@pytest.mark.skipif(why_not() is not None, reason=str(why_not()))
def test_a_second_node_joins_as_printed(tmp_path):
    page = (REPOSITORY / "docs" / "operations" / "install.md").read_text()
    blocks = re.findall(r"```sh\n# on (10\.0\.0\.\d)\n(.*?)```", page, re.DOTALL)
    assert [host for host, _ in blocks] == ["10.0.0.1", "10.0.0.2"]
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "quorate").symlink_to(binary())
    for name, text in STAND_INS.items():
        (programs / name).write_text(text)
        (programs / name).chmod(0o755)

    with Network(2) as network:
        try:
            for (_, commands), host, namespace in zip(blocks, network.hosts, network.names):
                root = tmp_path / host

                def mapped(text):
                    text = re.sub("|".join([*PATHS, "/run/systemd"]), lambda path: f"{root}{path[0]}", text).replace("/usr/bin/quorate", binary())
                    return re.sub(r"10\.0\.0\.(\d)", lambda address: network.hosts[int(address[1]) - 1], text)

                def shell(text, *arguments):
                    line = ["ip", "netns", "exec", namespace, "sh", "-ec", mapped(text), "sh", *arguments]
                    done = subprocess.run(line, env={"PATH": f"{programs}:{os.environ['PATH']}", "ROOT": root}, capture_output=True, text=True, timeout=90)
                    assert done.returncode == 0, done.stdout + done.stderr + "".join(file.read_text() for file in root.glob("journal"))
                    return done.stdout

                (root / "etc" / "quorate").mkdir(parents=True)
                (root / "etc" / "quorate" / "quorate.toml").write_text(mapped((DEPLOY / "deb" / "quorate.toml").read_text()))
                (root / "quorate.service").write_text(mapped((DEPLOY / "quorate.service").read_text()))
                shell((DEPLOY / "deb" / "postinst").read_text(), "configure")
                status = shell(commands)
                assert (root / "etc" / "quorate" / "environment").stat().st_mode & 0o077 == 0
            assert all(re.search(rf"{host}:6379 +\w+ +up ", status) for host in network.hosts), status
        finally:
            for file in tmp_path.glob("*/pid"):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(file.read_text()), signal.SIGKILL)
