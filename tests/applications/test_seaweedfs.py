"""SeaweedFS, a file store in Go, keeps the directory tree of its filer in strings and sorted sets."""

import hashlib
import json
import random
import re
from functools import partial

import pytest
from real_application import Installation, RealApplication, http
from support.cluster import REPOSITORY, free_ports
from support.store import sockets_of

pytestmark = [pytest.mark.extended, pytest.mark.slow_elections]

WEED = REPOSITORY / ".tools/bin/weed"
LOOPBACK = ["-ip=127.0.0.1", "-ip.bind=127.0.0.1"]
FILES_PER_BATCH = 30
# Smaller than a directory, so that a listing has several pages.
PAGE_SIZE = 10


def content(batch, number):
    return random.Random(f"{batch}/{number}").randbytes(100 + 500 * number)


class Weed(Installation):
    programs = (WEED,)

    def __init__(self, folder):
        super().__init__(folder)
        self.ports = []

    def new_port(self):
        self.ports.append(next(port for port in free_ports() if not sockets_of(port)))
        return self.ports[-1]

    def stop(self):
        super().stop()
        while self.ports:
            for path in sockets_of(self.ports.pop()):
                path.unlink()


@pytest.fixture(scope="module")
def master(tmp_path_factory):
    """The address of a master with a volume server. They store the contents of files, and do not use Redis.

    All filers share them, because a new master accepts no file for 15 s.
    """
    weed = Weed(tmp_path_factory.mktemp("seaweedfs") / "volumes")
    port, grpc = weed.new_port(), weed.new_port()
    try:
        weed.launch(
            WEED, "server", *LOOPBACK, f"-dir={weed.folder}", "-master.telemetry=false", "-master.peers=none", "-master.volumeSizeLimitMB=64",
            f"-master.port={port}", f"-master.port.grpc={grpc}", f"-volume.port={weed.new_port()}", f"-volume.port.grpc={weed.new_port()}",
            is_ready=lambda: b'"Url"' in http(port, "GET", "/dir/status")[1],
        )
        yield f"127.0.0.1:{port}.{grpc}"
    finally:
        weed.stop()


class Filer(Weed, RealApplication):
    def __init__(self, master, folder):
        super().__init__(folder)
        self.master = master

    def start(self, database_port):
        self.port, grpc = self.new_port(), self.new_port()
        self.filer = f"127.0.0.1:{self.port}.{grpc}"
        self.configure("filer.toml", f'[redis2]\nenabled = true\naddress = "127.0.0.1:{database_port}"\ndatabase = 1\n')
        self.launch(
            WEED, "filer", *LOOPBACK, f"-master={self.master}", f"-port={self.port}", f"-port.grpc={grpc}", "-localSocket=filer.sock",
            is_ready=lambda: http(self.port, "GET", "/")[0] == 200,
        )

    def ask(self, method, path, body=None):
        status, reply = http(self.port, method, path, body, {"Accept": "application/json"})
        assert status < 300, (method, path, reply)
        return reply

    def write(self, batch):
        for number in range(FILES_PER_BATCH):
            self.ask("PUT", f"/files/{batch}/{number}.bin", content(batch, number))

        if batch > 0:
            self.ask("POST", f"/files/{batch}/moved.bin?mv.from=/files/{batch - 1}/0.bin")
            self.ask("DELETE", f"/files/{batch - 1}/1.bin")

    def listing(self, directory):
        last = ""
        while entries := json.loads(self.ask("GET", f"{directory}/?limit={PAGE_SIZE}&lastFileName={last}"))["Entries"]:
            yield from (entry["FullPath"] for entry in entries)
            last = entries[-1]["FullPath"].rpartition("/")[2]

    def report(self):
        paths = [path for directory in self.listing("/files") for path in self.listing(directory)]
        checks = self.run(WEED, "shell", f"-master={self.master}", f"-filer={self.filer}", stdin="fs.verify /files\n")
        return {
            "files": [(path, hashlib.sha256(self.ask("GET", path)).hexdigest()) for path in paths],
            "fs.verify": re.findall(r"verified \d+ files, error \d+ files", checks),
        }


def test_seaweedfs_keeps_its_files(migrate, master):
    report = migrate(partial(Filer, master))

    files = dict(report["files"])
    assert len(files) == 3 * FILES_PER_BATCH - 2
    assert files["/files/1/moved.bin"] == hashlib.sha256(content(0, 0)).hexdigest()
    assert report["fs.verify"] == [f"verified {len(files)} files, error 0 files"]
