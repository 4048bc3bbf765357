"""An application directory outside the checkout, into which pip and npm have installed the client packages."""

import os
import shutil
import subprocess
import sys

from support.cluster import REPOSITORY


class Application:
    def __init__(self, directory):
        self.directory, self.processes = directory, []
        # Neither installer uses a registry. redis-py and ioredis are those that tools/install-tools has installed.
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-index", "--no-deps", "--no-build-isolation", "--target", directory / "site"]
        subprocess.run([*pip, REPOSITORY / "clients" / "python"], check=True, capture_output=True)
        (directory / "package.json").write_text("{}")
        npm = ["npm", "install", "--offline", "--install-links", "--legacy-peer-deps", "--no-audit", "--no-fund", "--cache", directory / "cache"]
        subprocess.run([*npm, REPOSITORY], cwd=directory, check=True, capture_output=True)
        (directory / "node_modules" / "ioredis").symlink_to(REPOSITORY / "node_modules" / "ioredis")

    def start(self, source, nodes, *args):
        """Runs a copy of a program. Its arguments are `args` and the addresses of the nodes."""
        program = self.directory / source.name
        if not program.exists():
            shutil.copy(source, program)
        command = ["node" if source.suffix == ".mjs" else sys.executable, program, *args, *(f"127.0.0.1:{node.port}" for node in nodes)]
        env = {**os.environ, "PYTHONPATH": str(self.directory / "site")}
        self.processes.append(subprocess.Popen(command, cwd=self.directory, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True))
        return self.processes[-1]

    def kill_all(self):
        while self.processes:
            process = self.processes.pop()
            process.kill()
            process.wait()
