#!/usr/bin/env python3
"""JSON documents and filters on one node. Figures are medians, and ratios compare within one run.

  change      CPU time of one change at a random place of a large value and of a small one, with history on. Exits with 1 above 5 times.
  throughput  JSON.SET, JSON.GET and BF.ADD with 50 clients, against SET and GET, and against Kvrocks with a sync for each write.
  memory      Memory of 1 KB documents against their text.

Kvrocks is optional: micromamba create -p DIR -c conda-forge kvrocks, and then --kvrocks DIR/bin/kvrocks.
"""

import argparse
import itertools
import json
import random
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from lib.generator import NUMBER, ROOT, Load
from lib.load import against, in_turn, row, table
from lib.pipelines import Line, send
from lib.servers import QUORATE_PORT, REDIS_PORT, Servers, call, command, cpu_time, info, start_quorate, wait, workspace

# Creates a key of about this many bytes, and returns a function that makes a random change to it.
Shape = Callable[[str, int], Callable[[], Line]]

RATIO_MAX = 5
CHUNK_BYTES = 1 << 20
CHANGES = 1000
KEY_COUNT = 10_000
RANDOM = random.Random(1)


def compact(value: object) -> str:
    return json.dumps(value, separators=(",", ":"))


def record(n: int) -> dict[str, object]:
    """About 100 bytes of text."""
    return {"id": n, "name": f"product {n:08}", "price": n % 1000 + 0.25, "stock": 1, "tags": ["new", "sale"], "active": True}


DOCUMENT = compact({"customer": "Ann Example", "email": "ann@example.com", "items": [record(1000 + n) for n in range(10)]})


def document(key: str, value: object, path: Callable[[], str]) -> Callable[[], Line]:
    call(QUORATE_PORT, "JSON.SET", key, "$", compact(value))
    return lambda: ["JSON.SET", key, f"${path()}.stock", RANDOM.randrange(10**6), "XX"]


def wide_array(key: str, size: int) -> Callable[[], Line]:
    count = size // 100
    return document(key, [record(n) for n in range(count)], lambda: f"[{RANDOM.randrange(count)}]")


def wide_object(key: str, size: int) -> Callable[[], Line]:
    count = size // 100
    return document(key, {f"k{n}": record(n) for n in range(count)}, lambda: f".k{RANDOM.randrange(count)}")


def nested(key: str, size: int) -> Callable[[], Line]:
    """Ten members on each level."""
    value, depth = record(10_000), 0
    while 100 * 10**depth < size:
        value, depth = {f"k{n}": value for n in range(10)}, depth + 1
    return document(key, value, lambda: "".join(f".k{RANDOM.randrange(10)}" for _ in range(depth)))


def fill(family: str, key: str, size: int, chunk: Callable[[int], bytes]) -> Callable[[], Line]:
    """Loads random contents into a filter, which is much faster than adding its items."""
    sizes = ((at, min(CHUNK_BYTES, size - at)) for at in range(0, size, CHUNK_BYTES))
    send([f"{family}.LOADCHUNK", key, 1 + at + count, chunk(count)] for at, count in sizes)
    return lambda: [f"{family}.ADD", key, RANDOM.getrandbits(64)]


def bloom(key: str, size: int) -> Callable[[], Line]:
    """Half of the bits are set, as at full capacity. An item takes just over 11 bits."""
    send([["BF.RESERVE", key, "0.01", size * 8 // 11]])
    return fill("BF", key, size, RANDOM.randbytes)


def cuckoo(key: str, size: int) -> Callable[[], Line]:
    """Half of the slots are taken. A power of two of buckets with three slots comes closest to 100 MB."""
    size = 3 << (size // 3).bit_length()
    send([["CF.RESERVE", key, size, "BUCKETSIZE", 3]])
    half_empty = bytes(n * (n % 2) for n in range(256))
    return fill("CF", key, size, lambda count: RANDOM.randbytes(count).translate(half_empty))


# The sizes of the small and the large value. A small filter has room for the items of a round.
SHAPES: dict[str, tuple[Shape, int, int]] = {
    "wide array": (wide_array, 1000, 10**7),
    "wide object": (wide_object, 1000, 10**7),
    "nested": (nested, 1000, 10**7),
    "Bloom filter": (bloom, 10**4, 10**8),
    "cuckoo filter": (cuckoo, 10**4, 10**8),
}


def change_costs(servers: Servers, change: Callable[[], Line]) -> Iterator[float]:
    """Microseconds of CPU per change: each in its own log entry, and in pipelines."""
    for pipeline in (1, 50):
        lines = [change() for _ in range(CHANGES)]
        servers.wait_until_idle()
        before = cpu_time(servers)
        send(lines, pipeline)
        yield cpu_time(servers).since(before).total / CHANGES


def measure_shape(args: argparse.Namespace, name: str) -> float:
    shape, small_bytes, large_bytes = SHAPES[name]
    with workspace() as folder:
        servers = start_quorate(args.binary, folder, 1)
        changes = {
            "small": iter([shape(f"small{n}", small_bytes) for n in range(args.rounds)]),
            "large": itertools.repeat(shape("large", large_bytes // args.shrink)),
        }
        # Otherwise the snapshot that the loading has made due could fall into a round.
        call(QUORATE_PORT, "SAVE")
        call(QUORATE_PORT, "CONFIG", "SET", "history-keep", "600")

        def measure(size: str) -> list[float]:
            return list(change_costs(servers, next(changes[size])))

        small, large = in_turn(args.rounds, {size: partial(measure, size) for size in changes}).values()
    single, pipelined = against(large, small)
    row(name, f"{small[0]:.1f}", single, f"{small[1]:.1f}", pipelined)
    return max(large[0] / small[0], large[1] / small[1])


def measure_changes(args: argparse.Namespace) -> list[str]:
    """Returns the shapes that are above the limit."""
    table("CPU per change in µs, with history on", ["value"], ["small", "large", "small, pipeline of 50", "large, pipeline of 50"])
    return [name for name in SHAPES if measure_shape(args, name) > RATIO_MAX]


def start_kvrocks(binary: str, folder: str) -> Servers:
    config, servers = Path(folder, "kvrocks.conf"), Servers()
    config.write_text(f"bind 127.0.0.1\nport {REDIS_PORT}\ndir {folder}/kvrocks\nrocksdb.write_options.sync yes\n")
    servers.spawn([binary, "-c", str(config)], f"{folder}/kvrocks.log")
    wait(REDIS_PORT, "kvrocks", lambda s: b"PONG" in command(s, "PING"))
    return servers


def measure_throughput(args: argparse.Namespace) -> None:
    keys = KEY_COUNT // args.shrink
    # Each load, and the plain command that it is compared with. The items are new, so each BF.ADD writes.
    pairs = {
        "JSON.SET": (Load(["JSON.SET", f"d:{NUMBER}", "$", DOCUMENT], keys=keys), Load(["SET", f"s:{NUMBER}", DOCUMENT], keys=keys)),
        "JSON.GET": (Load(["JSON.GET", f"d:{NUMBER}"], keys=keys), Load(["GET", f"s:{NUMBER}"], keys=keys)),
        "BF.ADD": (Load(["BF.ADD", "filter", NUMBER], keys=10**9), Load(["SET", f"t:{NUMBER}", "1"], keys=keys)),
    }
    with workspace() as folder:
        servers = {QUORATE_PORT: start_quorate(args.binary, folder, 1)}
        if args.kvrocks:
            servers[REDIS_PORT] = start_kvrocks(args.kvrocks, folder)
        send((["SET", f"s:{n:012}", DOCUMENT] for n in range(keys)), 100)
        for port in servers:
            triples = ([word for n in range(at, at + 100) for word in (f"d:{n:012}", "$", DOCUMENT)] for at in range(0, keys, 100))
            send((["JSON.MSET", *words] for words in triples), port=port)

        def rate(load: Load, port: int) -> list[float]:
            send([["DEL", "filter"], ["BF.RESERVE", "filter", "0.01", 100_000]], port=port)
            for each in servers.values():
                each.wait_until_idle()
            return [load.run(args.seconds, port).rps]

        columns = ["Quorate", "SET or GET", "ratio", *(["Kvrocks", "ratio"] if args.kvrocks else [])]
        table(f"Requests per second, 50 clients, documents of {len(DOCUMENT)} bytes", ["command"], columns)
        for name, (load, plain) in pairs.items():
            cells = [(load, QUORATE_PORT), (plain, QUORATE_PORT), *([(load, REDIS_PORT)] if args.kvrocks else [])]
            [own], *others = in_turn(args.rounds, {n: partial(rate, *cell) for n, cell in enumerate(cells)}).values()
            row(name, f"{own:,.0f}", *(text for [other] in others for text in (f"{other:,.0f}", f"{own / other:.2f}×")))


def measure_memory(args: argparse.Namespace) -> None:
    """The growth per key, with its name. A first load fills the buffers that a node allocates once."""
    count = 10 * KEY_COUNT // args.shrink
    table(f"Bytes per key, for {len(DOCUMENT)} bytes of text", ["command"], ["used_memory", "resident"])
    for name, *path in (["JSON.SET", "$"], ["SET"]):
        with workspace() as folder:
            servers, sizes = start_quorate(args.binary, folder, 1), []
            for prefix in "ab":
                send(([name, f"{prefix}:{n}", *path, DOCUMENT] for n in range(count)), 500)
                servers.wait_until_idle()
                memory = info(QUORATE_PORT, "memory")
                sizes.append([int(memory[field]) for field in ("used_memory", "used_memory_rss")])
        row(name, *against([(after - before) / count for before, after in zip(*sizes, strict=True)], [len(DOCUMENT)] * 2))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", default=str(ROOT / "target/release/quorate"))
    parser.add_argument("--kvrocks", metavar="BINARY")
    parser.add_argument("--only", choices=["change", "throughput", "memory"])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.5, help="of each throughput measurement")
    parser.add_argument("--shrink", type=int, choices=[1, 10, 100], default=1, help="divides the large sizes and the key counts")
    args = parser.parse_args()
    too_costly = measure_changes(args) if args.only in (None, "change") else []
    if args.only in (None, "throughput"):
        measure_throughput(args)
    if args.only in (None, "memory"):
        measure_memory(args)
    if too_costly:
        sys.exit(f"a change costs more than {RATIO_MAX} times as much in a large value: {', '.join(too_costly)}")


if __name__ == "__main__":
    main()
