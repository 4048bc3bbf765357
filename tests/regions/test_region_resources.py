"""An active-active region whose disk fails for a moment, or that runs out of file descriptors."""

import os
import select
from contextlib import ExitStack

import pytest
from support.active_regions import group, merge
from support.backups import warnings
from support.cluster import binary, eventually
from support.resp_client import ErrorReply

pytestmark = [pytest.mark.slow_elections, pytest.mark.extended]


def partitioned(region):
    east, west = region("east", "log-keep-size=0"), region("west")
    group(east, west)
    merge(east, west)
    east.link.cut()
    west.link.cut()
    return east, west


def write_backlog(node):
    """The large values complete the changeset of `k`. After a snapshot, only its file has that changeset."""
    node.call("SET", "k", "v")
    for _ in range(3):
        node.call("SET", "large", os.urandom(1 << 20))


def heal(*nodes):
    for node in nodes:
        node.link.heal()


@pytest.mark.parametrize("fault", ["unreadable", "missing", "partly-copied"])
def test_a_file_of_changesets_outlasts_a_failed_read(region, fault):
    east, west = partitioned(region)
    write_backlog(east)
    east.call("SAVE")
    east.terminate()
    files = list((east.folder / "changesets").iterdir())
    assert files
    # A directory in its place makes each read fail.
    for file in files:
        file.rename(east.folder.parent / file.name)
        file.mkdir()
    east.restart()
    if fault != "unreadable":
        for file in files:
            file.rmdir()
    with ExitStack() as stack:
        # A copy writes to the file that it has opened, even if the node has removed that meanwhile.
        copies = {file: stack.enter_context(file.open("wb")) for file in files if fault == "partly-copied"}
        heal(east, west)
        eventually(lambda: "cannot be read" in east.log(), "a read has failed")
        east.link.cut()
        west.link.cut()
        eventually(lambda: "changesets" in warnings(east), "the node has noticed the gap")
        for file, copy in copies.items():
            copy.write((east.folder.parent / file.name).read_bytes())

    for file in set(files) - set(copies):
        if fault == "unreadable":
            file.rmdir()
        (east.folder.parent / file.name).rename(file)
    eventually(lambda: "changesets" not in warnings(east), "the node reads the file without a request for it")
    heal(east, west)
    eventually(lambda: west.call("GET", "k") == b"v", "the write arrives", timeout=60)


def test_no_snapshot_succeeds_without_its_changesets(region):
    east, west = partitioned(region)
    directory, aside = east.folder / "changesets", east.folder.parent / "aside"
    directory.mkdir(exist_ok=True)
    # A file in its place makes each write fail.
    directory.rename(aside)
    directory.touch()
    write_backlog(east)
    with pytest.raises(ErrorReply):
        east.call("SAVE")
    directory.unlink()
    aside.rename(directory)
    eventually(lambda: east.call("SAVE"), "a snapshot succeeds", timeout=60)

    east.terminate()
    east.restart()
    heal(east, west)
    eventually(lambda: west.call("GET", "k") == b"v", "the write arrives", timeout=60)


def test_forwarded_commands_leave_the_log_the_files_that_it_needs(region, tmp_path):
    east, west = region("east"), region("west", "segment-size=1mb")
    group(east, west)
    merge(east, west)
    program = tmp_path / "limited"
    program.write_text(f'#!/bin/sh\nulimit -n 512\nexec "{binary()}" "$@"\n')
    program.chmod(0o700)
    west.terminate()
    west.program = str(program)
    west.restart()
    assert west.info("clients")["maxclients"] == "256"

    with ExitStack() as stack:
        writer, *waiting = (stack.enter_context(west.connect(timeout=60)) for _ in range(250))
        for client in waiting:
            client.send("BLPOP", "home:jobs", 0)
        sockets = {client.sock: client for client in waiting}
        refused, _, _ = select.select(sockets, [], [], 60)
        assert "too many open connections" in str(sockets[refused[0]].receive())
        for _ in range(30):
            assert writer.call("SET", "key", b"x" * 100_000) == "OK"
