"""`QUORATE REGION WAIT` after the home of a forwarded write has restarted, before any other region had that write (R206)."""

import contextlib

import pytest
from support.active_regions import group, merge, order
from support.cluster import eventually
from support.group_histories import copy_volume, roll_back, start
from support.injection import require_bug
from support.lossy_relay import LossyRelay

pytestmark = pytest.mark.slow_elections

WAIT = ("QUORATE", "REGION", "WAIT", 1, 0)


@pytest.fixture
def regions(region, request):
    """West forwards writes to east, but gets none of the changesets since the copy of east's volume. Nor does any further region."""
    east, west, *further = [region(name) for name in ["east", "west", *getattr(request, "param", [])]]
    host, port = east.link.address.split(":")
    with contextlib.closing(LossyRelay((host, int(port)))) as relay:
        east.args += ["--set", f"region-addresses={relay.address}"]
        east.call("CONFIG", "SET", "region-addresses", relay.address)
        group(east, west, *further)
        east.call("RPUSH", "home:list", "job")
        merge(east, west, *further)
        relay.drop_replies(b"PULL")
        copy_volume(east)
        eventually(lambda: west.call("EXISTS", "home:list") and any(link.drops_replies for link in relay.links), "west has reconnected")
        yield east, west, relay


def test_wait_does_not_confirm_a_write_that_its_home_has_lost(regions):
    east, west, relay = regions
    with west.connect(60) as plain, west.connect(60) as blocking, west.connect(60) as continuing:
        plain.call("SET", "home:a", 1)
        blocking.call("BLPOP", "home:list", 0)
        continuing.call("SET", "home:b", 1)
        roll_back(east)
        start(east)
        relay.restore()
        eventually(lambda: continuing.call("SET", "home:c", 1), "east is back")

        assert east.call("MGET", "home:a", "home:b") == [None, None] and east.call("LLEN", "home:list") == 1
        assert [client.pipeline([WAIT, WAIT]) for client in (plain, blocking, continuing)] == [[0, 0]] * 3
        assert plain.pipeline([("SET", "home:a", 2), WAIT]) == ["OK", 1]


@pytest.mark.extended
def test_the_number_of_a_changeset_alone_would_confirm_a_lost_write(regions):
    east, west, relay = regions
    west.terminate()
    west.environment["QUORATE_INJECT_BUG"] = "WaitTrustsChangesetNumber"
    start(west)
    require_bug(west)
    with west.connect(60) as client:
        eventually(lambda: client.call("SET", "home:a", 1), "west forwards a write")
        roll_back(east)
        start(east)
        relay.restore()
        assert client.call(*WAIT) == 1 and east.call("GET", "home:a") is None


def test_wait_confirms_a_write_that_has_survived_a_crash_of_its_home(regions):
    east, west, relay = regions
    with west.connect(60) as client:
        client.call("SET", "home:a", 1)
        east.kill()
        start(east)
        relay.restore()
        assert client.call(*WAIT) == 1


def test_wait_confirms_writes_whose_digests_their_home_has_forgotten(regions):
    east, west, relay = regions
    with west.connect(60) as plain, west.connect(60) as blocking, east.connect(60) as local:
        plain.call("SET", "home:a", 1)
        blocking.call("BLPOP", "home:list", 0)
        for _ in range(4200):
            local.call("INCR", "home:n")
        relay.restore()
        assert [client.call(*WAIT) for client in (plain, blocking)] == [1, 1]


def test_a_pipeline_continues_after_a_blocking_write_under_watch(regions):
    _, west, relay = regions
    with west.connect(60) as client:
        replies = client.pipeline([("WATCH", "home:a"), ("BLPOP", "home:list", 0), ("PING",)])
        assert replies == ["OK", [b"home:list", b"job"], "PONG"]
        relay.restore()
        assert client.call(*WAIT) == 1


@pytest.mark.parametrize("regions", [["north"]], indirect=True)
def test_wait_does_not_confirm_a_void_blocking_write(regions):
    east, west, _ = regions
    with west.connect(60) as client:
        client.call("BLPOP", "home:list", 0)
        client.call("EXISTS", "home:list")
        east.kill()
        order(west, "TAKEOVER", "east")
        eventually(lambda: west.call("LLEN", "home:list") == 1, "west is the home")
        assert client.call(*WAIT) == 0
