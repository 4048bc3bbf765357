"""An active-active region during and after its JOIN: its partial copy, and the replay of its void writes."""

import asyncio
import math
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from link import Link
from support.active_regions import merge, order, refused
from support.backups import last_entry, metrics, run, ship
from support.cluster import eventually
from support.group_runbooks import at

pytestmark = [pytest.mark.slow_elections, pytest.mark.extended]

KEYS = 80
VALUE_BYTES = 200_000


class ShortLink(Link):
    """Breaks each connection when it has carried three quarters of the values."""

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        left = KEYS * VALUE_BYTES * 3 // 4
        with suppress(OSError):
            while left > 0 and (data := await reader.read(1 << 16)):
                left -= len(data)
                writer.write(data)
        writer.close()


def test_a_partial_copy_is_not_taken_for_the_database(region: Callable[..., Any], tmp_path: Path) -> None:
    east, west = region("east"), region("west")
    for number in range(KEYS):
        east.call("SET", f"k{number}", os.urandom(VALUE_BYTES))
    with west.connect(timeout=60) as reader:
        reader.call("QUORATE", "SNAPSHOT")
        refused(west, "cannot join", "QUORATE", "REGION", "JOIN", ShortLink(east.port).address)
        assert reader.call("DBSIZE") == 0
        refused(reader, "LOADING this region", "QUORATE", "SNAPSHOT")
        assert reader.call("QUORATE", "SNAPSHOT", "END") == "OK"

    for line in ("GET k1", "DBSIZE", "SCAN 0", "KEYS *", "RANDOMKEY", "PSYNC ? -1", "QUORATE SNAPSHOT"):
        refused(west, "LOADING this region", *line.split())
    for command in ("EVAL", "EVAL_RO"):
        refused(west, "LOADING this region", command, "return redis.call('DBSIZE')", 0)
    for tool in (["export", tmp_path / "part.rdb"], ["backup", "--to", tmp_path / "backups"]):
        code, text = run(*tool, "--addr", at(west))
        assert code == 1 and "LOADING this region" in text, text

    west.terminate()
    for tool in (["restore", west.folder], ["export", tmp_path / "part.rdb", "--from", west.folder]):
        code, text = run(*tool)
        assert code == 1 and "JOIN had not finished" in text, text

    # It serves no keys before its next JOIN.
    west.launch()
    order(west, "JOIN", at(east))
    code, text = run("export", tmp_path / "whole.rdb", "--addr", at(west))
    assert code == 0 and f"{KEYS} keys" in text, text


def test_no_time_of_a_join_is_reported_as_restorable(region: Callable[..., Any], tmp_path: Path) -> None:
    east, west = region("east"), region("west")
    for number in range(KEYS):
        east.call("SET", f"k{number}", os.urandom(VALUE_BYTES))
    place = tmp_path / "backups"
    place.mkdir()
    west.call("CONFIG", "SET", "backup-to", place)
    ship(west)

    refused(west, "cannot join", "QUORATE", "REGION", "JOIN", ShortLink(east.port).address)
    during_ms = time.time() * 1000
    index = west.digest()[0]
    eventually(lambda: last_entry(place) >= index, "the partial copy is shipped", timeout=90)
    eventually(lambda: west.status()["backups-complete-ms"] is None, "no time is restorable")
    assert math.isnan(metrics(west)["quorate_backups_complete_seconds"])

    order(west, "JOIN", at(east))
    west.terminate()
    west.restart()
    ship(west)
    assert eventually(lambda: west.status()["backups-since-ms"], "the window is known") > during_ms

    def since_in_metrics() -> float | None:
        seconds: float = metrics(west)["quorate_backups_since_seconds"]
        return None if math.isnan(seconds) else seconds

    assert eventually(since_in_metrics, "the metrics have the window") >= during_ms // 1000


def test_a_replay_in_the_rejoined_region_can_be_completed_in_another(region: Callable[..., Any]) -> None:
    east, west = region("east"), region("west")
    order(west, "JOIN", at(east))
    order(east, "WRITERS", "west:", "west")
    eventually(lambda: west.call("SET", "west:user", "old"), "west writes its keys")
    merge(east, west)

    west.link.cut()
    east.link.cut()
    west.call("SET", "west:user", "new")
    west.call("SET", "west:order", "paid")
    west.call("INCR", "west:n")
    order(east, "TAKEOVER", "west")
    west.link.heal()
    east.link.heal()
    (file,) = eventually(lambda: list(west.folder.glob("lost-writes-*.resp")), "west saves its void writes")
    order(west, "JOIN", at(east))

    def replay(target: Any, prefix: str) -> tuple[int, str]:
        return run("replay", file, "--addr", at(target), "--key-prefix", prefix)

    # The prefix goes back before the replay, against the order of the runbook.
    order(east, "WRITERS", "west:", "west")
    code, text = replay(east, "east:")
    assert code == 1 and "must write all keys of the file" in text, text
    code, text = replay(west, "west:")
    assert code == 1 and "withheld writes: 2" in text and "has no record of the fork" in text, text

    order(east, "WRITERS", "west:", "east")
    merge(east, west)
    code, text = replay(east, "east:")
    assert code == 1 and "an earlier run with --key-prefix 'west:'" in text, text
    code, text = replay(east, "west:")
    assert code == 0, text
    assert east.call("MGET", "west:user", "west:order", "west:n") == [b"new", b"paid", b"1"]
