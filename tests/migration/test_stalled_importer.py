"""A request of an importer that a stalled node delivers after another importer has run."""

import contextlib
import socket
import threading

import pytest
from support.active_regions import group, merge
from support.resp_client import encode
from support.transfer import LIBRARY, addr, quorate
from test_import_indexes import METADATA, SearchPrimary, attribute, info, listing
from test_import_inputs import beside  # noqa: F401
from test_import_modules import rdb

# ruff: noqa: F811
pytestmark = [pytest.mark.slow_elections, pytest.mark.extended]
TAKEOVER = b"*4\r\n$4\r\nHSET\r\n$14\r\nquorate:import\r\n"
END = encode("DEL", "quorate:import") + encode("EXEC")


@pytest.fixture(params=["shared", "separate"])
def node(make_cluster, request):
    return make_cluster(["shards=4", f"shard-logs={request.param}"]).start(1).nodes[0]


class Stall:
    """A relay to a node. It holds back the first request that contains `marker`."""

    def __init__(self, node, marker):
        self.node, self.marker = node, marker
        self.held, self.released, self.answered = threading.Event(), threading.Event(), threading.Event()
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = self.listener.getsockname()
        threading.Thread(target=self.accept, daemon=True).start()

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()

    def matches(self, data):
        return self.marker in data

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                client, upstream = self.listener.accept()[0], socket.create_connection(self.node.address)
                threading.Thread(target=self.requests, args=[client, upstream], daemon=True).start()
                threading.Thread(target=self.replies, args=[upstream, client], daemon=True).start()

    def requests(self, client, upstream):
        with contextlib.suppress(OSError):
            while data := client.recv(1 << 20):
                if self.matches(data) and not self.held.is_set():
                    self.held.set()
                    self.released.wait()
                upstream.sendall(data)

    def replies(self, upstream, client):
        with contextlib.suppress(OSError):
            while data := upstream.recv(1 << 20):
                if self.released.is_set() and data != b"+QUEUED\r\n":
                    self.answered.set()
                with contextlib.suppress(OSError):
                    client.sendall(data)


class StallAlone(Stall):
    """It holds back a request that is exactly `marker`, and so is not part of a transaction."""

    def matches(self, data):
        return data == self.marker


class StallStream(Stall):
    """It holds back the server's side of the connection instead."""

    def requests(self, client, upstream):
        super().replies(client, upstream)

    def replies(self, upstream, client):
        super().requests(upstream, client)


class Break(Stall):
    """A relay that breaks the connection when it reads exactly `marker`."""

    def requests(self, client, upstream):
        with contextlib.suppress(OSError):
            while (data := client.recv(1 << 20)) and data != self.marker:
                upstream.sendall(data)
            client.shutdown(socket.SHUT_RDWR)


@contextlib.contextmanager
def stalled(beside, node, marker, source, *options, relay=Stall):
    """Starts an importer, and delivers its request with `marker` at the end of the block."""
    with contextlib.closing(relay(node, marker)) as stall:
        importer = beside.quorate("import", source, "--into", addr(stall), *options)
        assert stall.held.wait(60), importer.log()
        yield importer
        stall.released.set()
        assert stall.answered.wait(60)


def url(source):
    return f"redis://{addr(source)}"


def cut_over(source, node, *options):
    quorate("import", url(source), "--into", addr(node), "--cut-over", *options)


@pytest.mark.parametrize("marker", [b"SETUSER", b"DELUSER", b"REPLACE"])
def test_users_and_functions_stay_as_changed_after_the_import(beside, node, marker):
    source, options = beside.redis(), ["--users", "--functions"]
    source.call("ACL", "SETUSER", "app", "on", ">old")
    source.call("FUNCTION", "LOAD", LIBRARY)
    if marker == b"DELUSER":
        first = beside.quorate("import", url(source), "--into", addr(node), *options)
        first.wait_says("following")
        first.kill()
        source.call("ACL", "DELUSER", "app")

    with stalled(beside, node, marker, url(source), *options) as importer:
        importer.kill()
        cut_over(source, node, *options)
        assert node.call("FCALL", "answer", 0) == 42
        assert (node.call("ACL", "GETUSER", "app") is None) == (marker == b"DELUSER")
        node.call("ACL", "SETUSER", "app", "reset", "on", ">new")
        node.call("FUNCTION", "LOAD", "REPLACE", LIBRARY.replace("42", "43"))
        users = node.call("ACL", "LIST")
    assert (node.call("ACL", "LIST"), node.call("FCALL", "answer", 0)) == (users, 43)


@pytest.mark.parametrize("is_replicated", [False, True])
def test_a_dropped_index_does_not_return(beside, node, make_cluster, tmp_path, is_replicated):
    commands = encode(*"FT.CREATE tags SCHEMA g TAG".split()) * is_replicated
    indexes = {} if is_replicated else {"tags": info(attribute("g", "g", "TAG SEPARATOR ,"))}
    source = SearchPrimary(make_cluster().start(1).nodes[0], rdb(tmp_path / "a.rdb", METADATA), commands, listing(indexes))
    with source, stalled(beside, node, b"$4\r\ntags\r\n", source.url) as importer:
        importer.kill()
        quorate("import", source.url, "--into", addr(node), "--cut-over")
        node.call("FT.DROPINDEX", "tags")
    assert not node.call("FT._LIST")


def test_a_late_takeover_leaves_no_checkpoint(beside, node):
    source = beside.redis()
    with stalled(beside, node, TAKEOVER, url(source)) as importer:
        importer.kill()
        cut_over(source, node)
    assert node.call("EXISTS", "quorate:import") == 0


def test_a_late_end_spares_the_checkpoint_of_a_newer_import(beside, node):
    source = beside.redis()
    with stalled(beside, node, END, url(source), "--cut-over") as importer:
        importer.kill()
        quorate("import", "--finish", "--into", addr(node))
        beside.quorate("import", url(source), "--into", addr(node)).wait_says("following")
    assert node.call("EXISTS", "quorate:import") == 1


def test_a_paused_importer_checks_again_that_the_cluster_is_empty(beside, node):
    source = beside.redis()
    with stalled(beside, node, TAKEOVER, url(source)) as importer:
        cut_over(source, node)
        node.call("SET", "acknowledged", 1)
    assert importer.process.wait(60) == 1 and "the cluster has 1 keys" in importer.log()
    assert node.call("KEYS", "*") == [b"acknowledged"]


@pytest.mark.parametrize("into", ["east", "west"])
def test_functions_are_imported_in_any_active_region(beside, region, into):
    source, regions = beside.redis(), {name: region(name) for name in ("east", "west")}
    group(*regions.values())
    source.call("FUNCTION", "LOAD", LIBRARY)
    quorate("import", source.save(), "--into", addr(regions[into]), "--functions", "--merge")
    merge(*regions.values())
    assert regions[into].call("FCALL", "answer", 0) == 42


def test_an_import_fails_if_a_change_outside_a_transaction_gets_no_reply(beside, region):
    source, east, west = beside.redis(), region("east"), region("west")
    group(east, west)
    source.call("FUNCTION", "LOAD", LIBRARY)
    # In a transaction, EXEC follows the command in the same write.
    alone = encode("FUNCTION", "LOAD", "REPLACE", LIBRARY)
    with contextlib.closing(Break(west, alone)) as relay:
        importer = beside.quorate("import", source.save(), "--into", addr(relay), "--functions", "--merge")
        assert importer.process.wait(60) == 1
    assert "the outcome of FUNCTION is unknown" in importer.log()


def test_a_killed_importers_change_outside_a_transaction_blocks_the_next(beside, region):
    source, east, west = beside.redis(), region("east"), region("west")
    group(east, west)
    source.call("FUNCTION", "LOAD", LIBRARY)
    file, options = source.save(), ["--functions", "--merge"]
    alone = encode("FUNCTION", "LOAD", "REPLACE", LIBRARY)
    again = ["import", file, "--into", addr(west), *options]

    with stalled(beside, west, alone, file, *options, relay=StallAlone) as importer:
        importer.kill()
        for line in again, [*again, "--anew"], ["import", "--finish", "--into", addr(west)]:
            assert "has sent FUNCTION and has no reply" in quorate(*line, ends_with=1)
    quorate(*again, "--nodes-checked")
    assert west.call("EXISTS", "quorate:import") == 0


def test_a_cut_over_waits_for_a_running_importers_change_outside_a_transaction(beside, region):
    source, east, west = beside.redis(), region("east"), region("west")
    group(east, west)
    source.call("FUNCTION", "LOAD", LIBRARY)
    alone = encode("FUNCTION", "LOAD", "REPLACE", LIBRARY)

    with stalled(beside, west, alone, url(source), "--functions", relay=StallAlone):
        second = beside.quorate("import", url(source), "--into", addr(west), "--functions", "--cut-over")
        second.wait_says("waiting for the reply")
    assert second.process.wait(120) == 0, second.log()


def test_no_cut_over_from_a_replica_that_lacks_writes(beside, make_cluster):
    node = make_cluster().start(1).nodes[0]
    # With a file as the full sync, the command stream needs no acknowledgement to start.
    primary = beside.redis("system", "repl-diskless-sync no")
    with contextlib.closing(StallStream(primary, b"delayed")) as link:
        replica = beside.redis("system", "repl-timeout 3600").follow(link)
        primary.call("SET", "delayed", 1)
        assert link.held.wait(60)
        named = ["--source-primary", addr(primary)]
        said = quorate("import", url(replica), "--into", addr(node), "--cut-over", *named, ends_with=1)
        assert "has not received the last writes of its primary" in said

        link.released.set()
        cut_over(replica, node, *named)
    assert node.call("GET", "delayed") == b"1"
