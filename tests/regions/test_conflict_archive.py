"""The conflicts that do not fit into memory stay readable from each node's disk."""

import pytest
from support.active_regions import group, order, refused
from support.backups import warnings
from support.cluster import eventually

pytestmark = pytest.mark.slow_elections

CONFLICTS = "QUORATE", "REGION", "CONFLICTS"
KEYS = 600


def listed(node, *options):
    return [dict(zip(it[::2], it[1::2], strict=True)) for it in node.call(*CONFLICTS, *options, timeout=60)]


def ids(node, *options):
    return [conflict[b"id"] for conflict in listed(node, *options)]


def value(name, n):
    return f"{name} {n} ".encode() + b"\r\n\xff" * 700


@pytest.fixture
def pair(region):
    """Two regions with several files of conflicts in the first."""
    nodes = {"east": region("east", "region-conflicts-max=5"), "west": region("west")}
    group(*nodes.values())
    for node in nodes.values():
        node.link.cut()
    for name, node in nodes.items():
        node.call("MSET", *(word for n in range(KEYS) for word in (f"key:{n}", value(name, n))))
    for node in nodes.values():
        node.link.heal()
    eventually(lambda: KEYS in ids(nodes["east"]), "east has listed all conflicts", timeout=60)
    return nodes["east"], nodes["west"]


def restart(node):
    node.kill()
    node.launch().wait_answers()
    eventually(lambda: KEYS in ids(node), "it has replayed its log", timeout=60)


def test_from_reaches_every_conflict_of_a_large_merge(pair):
    east, _ = pair
    whole = listed(east, "FROM", 1, "COUNT", 10_000)
    assert [it[b"id"] for it in whole] == list(range(1, KEYS + 1))
    assert sorted(int(it[b"key"][4:]) for it in whole) == list(range(KEYS))
    assert all(it[b"value"] == value(it[b"region"].decode(), int(it[b"key"][4:])) for it in whole)
    assert [it for first in range(1, KEYS + 1, 37) for it in listed(east, "FROM", first, "COUNT", 37)] == whole
    assert listed(east, "FROM", 0, "MATCH", "*7") == [it for it in whole if it[b"key"].endswith(b"7")]
    assert listed(east) == whole[-5:]
    assert "conflicts" not in warnings(east)
    restart(east)
    assert listed(east, "FROM", 1, "COUNT", 10_000) == whole
    east.call("ACL", "SETUSER", "ann", "on", ">secret", "+@all", b"~" + whole[3][b"key"])
    with east.connect(timeout=60) as c:
        c.call("AUTH", "ann", "secret")
        assert [it[1] for it in c.call(*CONFLICTS, "FROM", 1)] == [4]


@pytest.mark.parametrize("bug", [None, "ConflictsNotFlushed"])
def test_conflicts_outlast_the_log(pair, bug):
    east, _ = pair
    east.environment |= {"QUORATE_INJECT_BUG": bug} if bug else {}
    restart(east)
    if bug and "BREAKS ITS PROMISES" not in east.log():
        pytest.skip("this build has no injected bugs")
    east.call("SAVE", timeout=60)
    restart(east)
    assert (ids(east, "FROM", 1, "COUNT", 10_000) == list(range(1, KEYS + 1))) == (bug is None)


def test_a_failed_write_fails_the_snapshot_and_is_repeated(pair):
    east, _ = pair
    everything = list(range(1, KEYS + 1))
    directory = east.folder / "conflicts"
    eventually(lambda: list(directory.glob("*[0-9]")) and not list(directory.glob("*.tmp")), "the full files are written")
    away = directory.rename(east.folder.with_suffix(".conflicts"))
    directory.touch()
    refused(east, "no snapshot could be written", "SAVE")
    assert ids(east, "FROM", KEYS - 5) == everything[-6:]

    directory.unlink()
    away.rename(directory)
    east.call("SAVE", timeout=60)
    restart(east)
    assert ids(east, "FROM", 1, "COUNT", 10_000) == everything


def test_a_damaged_file_costs_only_its_own_conflicts(pair):
    east, _ = pair
    east.call("SAVE", timeout=60)
    first, last = sorted(tuple(map(int, file.name.split("-")[1:])) for file in east.folder.glob("conflicts/*"))[1]
    (file,) = east.folder.glob(f"conflicts/*-{first}-{last}")
    file.write_bytes(file.read_bytes().replace(b"west", b"WEST", 1))
    assert ids(east, "FROM", 1, "COUNT", 10_000) == list(range(1, first))
    refused(east, f"LOST .* {last + 1}$", *CONFLICTS, "FROM", first)
    assert ids(east, "FROM", last + 1, "COUNT", 10_000) == list(range(last + 1, KEYS + 1))


def test_the_files_of_another_group_are_dropped(pair):
    east, _ = pair
    east.call("SAVE", timeout=60)
    (file,) = east.folder.glob("conflicts/*-1-*")
    other = file.rename(file.with_name("0" * 16 + file.name[16:]))
    restart(east)
    refused(east, "LOST", *CONFLICTS, "FROM", 1)
    eventually(lambda: not other.exists(), "the file is removed")


@pytest.mark.extended
def test_a_reply_of_large_conflicts_ends_early(pair):
    east, _ = pair
    for node in pair:
        node.link.cut()
    for node in pair:
        for n in range(40):
            node.call("SET", n, f"{node.port:0250000}")
    for node in pair:
        node.link.heal()
    eventually(lambda: KEYS + 40 in ids(east), "east has listed all conflicts", timeout=60)
    first = ids(east, "FROM", KEYS + 1)
    assert len(first) < 30 and first + ids(east, "FROM", first[-1] + 1) == list(range(KEYS + 1, KEYS + 41))


def test_the_oldest_files_go_at_the_limit_with_a_warning(pair):
    east, west = pair
    east.call("CONFIG", "SET", "region-conflicts-disk-max", "1500kb")
    eventually(lambda: "raise region-conflicts-disk-max" in warnings(east), "east warns")
    assert "conflicts" not in warnings(west)
    eventually(lambda: len(list(east.folder.glob("conflicts/*"))) == 1, "one file is left")
    refused(east, "LOST", *CONFLICTS, "FROM", 1)
    assert ids(east, "FROM", KEYS - 99) == list(range(KEYS - 99, KEYS + 1))
    order(east, "TAKEOVER", "west", "FORCE")
    order(east, "LEAVE")
    eventually(lambda: not list(east.folder.glob("conflicts/*")), "the files go with the list")
