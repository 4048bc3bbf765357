"""What another version wrote is no damage: a node says which version it needs, changes nothing, and tells nobody to empty a folder.

The folders are those of a released version, with one number raised and all checksums right.
"""

import struct

import pytest
from golden_archive import extract
from support.cluster import PATIENCE
from test_released_folders import GOLDEN, HOSTS, PORT

TABLE = []
for byte in range(256):
    for _ in range(8):
        byte = byte >> 1 ^ (0x82F63B78 if byte & 1 else 0)
    TABLE.append(byte)


def crc32c(data, crc=0):
    """Of `data` behind what has the checksum `crc`."""
    crc ^= 0xFFFFFFFF
    for byte in data:
        crc = crc >> 8 ^ TABLE[(crc ^ byte) & 0xFF]
    return crc ^ 0xFFFFFFFF


def le32(number):
    return struct.pack("<I", number)


def identity(folder):
    path = folder / "identity"
    line = path.read_text().splitlines()[0].replace('"format":1', '"format":2')
    path.write_text(f"{line}\n{crc32c(line.encode()):08x}\n")
    return path, "format 2"


def snapshot_head(folder):
    path = max((folder / "snapshots").glob("*.snap"))
    path.write_bytes(path.read_bytes().replace(b"QUORSNP\x01", b"QUORSNP\x02", 1))
    return path, "format 2"


def snapshot_contents(folder):
    """The state begins in the second piece: kind and length of its first frame, format, level."""
    path = max((folder / "snapshots").glob("*.snap"))
    data = bytearray(path.read_bytes())
    piece = 16 + struct.unpack_from("<I", data, 8)[0]
    (length,) = struct.unpack_from("<I", data, piece)
    struct.pack_into("<H", data, piece + 8 + 6, 99)
    data[piece + 4 : piece + 8] = le32(crc32c(data[piece + 8 : piece + 8 + length]))
    path.write_bytes(data)
    return path, "cluster version 99"


def log_segment(folder):
    path = min((folder / "log").glob("*.log"))
    data = bytearray(path.read_bytes())
    data[8:12] = le32(2)
    data[32:36] = le32(crc32c(data[:32]))
    path.write_bytes(data)
    return path, "format 2"


def run(folder):
    path = folder / "log" / "run"
    data = bytearray(path.read_bytes())
    data[8:12] = le32(2)
    data[12:16] = le32(crc32c(data[16:], crc32c(data[:12])))
    path.write_bytes(data)
    return path, "format 2"


def level_of_entry(folder):
    raise_in_last_batch(folder, 41, 99)
    return "log", "cluster version 99"


def kind_of_entry(folder):
    raise_in_last_batch(folder, 17, 9)
    return "log", "kind 9"


def raise_in_last_batch(folder, at, number):
    """Sets a byte of the record of the last batch. The headers behind it change as well: each has the checksum of the one before."""
    segments = map(records, sorted((folder / "log").glob("*.log"), reverse=True))
    path, data, places = next(segment for segment in segments if len(segment[2]) > 2)
    batch = max(place for place in places if data[place + 16 : place + 18] == b"\x03\x01")
    data[batch + at] = number
    (length,) = struct.unpack_from("<I", data, batch + 12)
    data[batch + 8 : batch + 12] = le32(crc32c(data[batch + 40 : batch + 40 + length]))
    before = data[batch + 4 : batch + 8]
    for place in places[places.index(batch) :]:
        data[place + 4 : place + 8] = before
        position = struct.pack("<Q", struct.unpack_from("<Q", data, 4096 + 48)[0] + place - 4096)
        before = le32(crc32c(data[place + 4 : place + 40], crc32c(position, crc32c(data[16:32]))))
        data[place : place + 4] = before
    path.write_bytes(data)


def records(path):
    """A segment, its bytes, and where each record stands."""
    data, place, places = bytearray(path.read_bytes()), 4096, []
    while any(data[place : place + 40]):
        places.append(place)
        place += 40 + struct.unpack_from("<I", data, place + 12)[0]
    return path, data, places


KINDS = [identity, snapshot_head, snapshot_contents, log_segment, run, level_of_entry, kind_of_entry]


# Those folders know their addresses, which one process at a time can have.
@pytest.mark.xdist_group("released-folders")
@pytest.mark.parametrize("raised", KINDS, ids=lambda kind: kind.__name__)
def test_a_later_version_is_named_and_not_taken_for_damage(make_cluster, raised):
    cluster = make_cluster()
    extract(GOLDEN / "9da9938" / "one-always.tar.xz", cluster.folder)
    where, what = raised(cluster.folder / "node1")
    cluster.ports = iter([PORT])
    node = cluster.add(host=HOSTS[0])
    refused(node, where, what)
    # What was there is still there.
    refused(node.launch(), where, what)


def refused(node, where, what):
    node.dies_with = node.process.wait(PATIENCE)
    said = node.log().rpartition("--- ")[2]
    assert node.dies_with != 0, said
    assert str(where) in said and what in said and "Nothing is damaged" in said, said
    assert not any(word in said.replace("Nothing is damaged", "") for word in ("damaged", "empty", "REMOVE")), said
