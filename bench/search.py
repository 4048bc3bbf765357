#!/usr/bin/env python3
"""Search indexes on one node. Figures are medians of interleaved rounds, and ratios compare within one run.

  outside  SET and HSET of keys that no index covers, against a node without an index and against --baseline.
           Exits with 1 if the median rate or rate per CPU time is below 0.98, or if two equal nodes differ by 2 %.
  indexed  HSET of new keys with two tags and a number, with and without an index.
  queries  CPU time of sorted queries with 100 matches, in 100,000 and 1,000,000 documents. Exits with 1 above 2 times.
  rebuild  The backfill of 1,000,000 documents: its duration, the longest wait for a PING, and the memory of the index.
  text     CPU time to index 10,000 texts of 6 KB, to replace them, and to search for two common words with and without quotes.
           Also measures --baseline. Exits with 1 if the phrase costs more than 10 times as much as its words.
"""

import argparse
import random
import shutil
import socket
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import accumulate, chain
from pathlib import Path
from tempfile import TemporaryDirectory

from lib.generator import NUMBER, ROOT, Load, build_load, request
from lib.load import against, in_turn, row, table
from lib.pipelines import send
from lib.servers import QUORATE_PORT, Servers, ask, call, command, cpu_time, info, on_own_core, start_quorate, workspace

RATE_RATIO_MIN, QUERY_RATIO_MAX = 0.98, 2
SECOND_PORT = QUORATE_PORT + 10
DOCUMENTS, OUTSIDE_KEYS, MATCHES, QUERIES_PER_ROUND = 1_000_000, 10_000, 100, 500
PIPELINES = (1, 16)
# For each of the --starts of `outside`.
WARM_SECONDS, ROUNDS_PER_START, ROUND_SECONDS = 0.3, 3, 1
TURN_SECONDS, RESAMPLES = 0.01, 2000
OUTSIDE_PAIRS = [("an index", "no index"), ("an index", "baseline"), ("no index", "baseline"), ("no index", "control")]
OUTSIDE_FIGURES = ["rate", "rate per CPU time"]
# The OUTSIDE_FIGURES of each side.
Round = dict[str, tuple[float, float]]
SCHEMA = "customer TAG status TAG total NUMERIC SORTABLE"
# The query for one of the groups of 100 documents.
QUERIES: dict[str, Callable[[int], str]] = {
    "tag": lambda group: f"@customer:{{c{group}}}",
    "wide tag and narrow range": lambda group: f"@status:{{s{group % 2}}} @total:[{group // 2 * 2 * MATCHES} ({(group // 2 + 1) * 2 * MATCHES}]",
    "text, a common and a rare word": lambda group: f"@note:(parcel w{group})",
}
TEXTS, TEXT_BYTES, VOCABULARY, TEXT_QUERIES_PER_ROUND, PHRASE_RATIO_MAX = 10_000, 6000, 30_000, 5, 10
TEXT_FIGURES = ["backfill, s", "index, MB", "two words, ms", "their phrase, ms", "replacing a tenth, s"]
RANDOM = random.Random(1)


def start(binary: str, folder: str, port: int = QUORATE_PORT) -> Servers:
    own = Path(folder, str(port))
    own.mkdir()
    return start_quorate(binary, str(own), 1, port=port)


def await_index(port: int = QUORATE_PORT) -> None:
    """Returns when the index has all writes so far."""
    while (answer := ask(port, "FT.SEARCH", "orders", "@customer:{none}", "TIMEOUT", "0")).startswith(b"-"):
        if not answer.startswith(b"-LOADING"):
            sys.exit(f"a server replies {answer!r}")


def create_index(port: int = QUORATE_PORT, schema: str = SCHEMA) -> None:
    call(port, "FT.CREATE", "orders", "PREFIX", "1", "order:", "SCHEMA", *schema.split())
    await_index(port)


def load_orders(count: int, port: int = QUORATE_PORT) -> None:
    groups = count // MATCHES
    lines = (f"HSET order:{n} customer c{n % groups} status s{n % 2} total {n} note parcel,w{n % groups}".split() for n in range(count))
    send(lines, 2000, port)
    # Otherwise the snapshot that the loading has made due could fall into a round.
    call(port, "SAVE")


def hset(prefix: str) -> list[str]:
    return ["HSET", f"{prefix}:{NUMBER}", "customer", "c1", "status", "s1", "total", NUMBER]


def write_cost(load: Load, seconds: float, servers: Servers, port: int, has_index: bool) -> list[float]:
    """Commands per second, and microseconds of CPU per command. Both include the indexing that is left at the end."""
    if has_index:
        create_index(port)
    for each in Servers.started:
        each.wait_until_idle()
    before = cpu_time(servers)
    result, ended = load.run(seconds, port), time.monotonic()
    # Both sides pay for one more request.
    await_index(port) if has_index else ask(port, "DBSIZE")
    took, cpu = result.requests / result.rps + time.monotonic() - ended, cpu_time(servers).since(before).total
    if has_index:
        call(port, "FT.DROPINDEX", "orders")
    return [result.requests / took, cpu / result.requests]


def alternating_rounds(load: Load, binaries: dict[str, str]) -> list[Round]:
    """Starts a node for each side, and loads them in turns. The files are in memory, because the fsync times of equal nodes can differ by 10 %."""
    ports = {side: QUORATE_PORT + 10 * n for n, side in enumerate(RANDOM.sample(list(binaries), len(binaries)))}
    with TemporaryDirectory() as programs, workspace(in_memory=True) as folder, ThreadPoolExecutor(len(ports)) as pool:
        # Nodes that run the same file would keep its code in the CPU's caches for each other.
        copies = {port: shutil.copy(shutil.which(binaries[side]) or binaries[side], f"{programs}/{port}") for side, port in ports.items()}
        servers = list(pool.map(lambda port: start(copies[port], folder, port), copies))
        create_index(ports["an index"])

        def run(seconds: float) -> Round:
            before = [cpu_time(each) for each in servers]
            results = load.run_in_turns(seconds, TURN_SECONDS, *ports.values())
            used = [cpu_time(each).since(then).total for each, then in zip(servers, before, strict=True)]
            return {side: (result.rps, result.requests / cpu) for side, result, cpu in zip(ports, results, used, strict=True)}

        with on_own_core(servers):
            run(WARM_SECONDS)
            return [run(ROUND_SECONDS) for _ in range(ROUNDS_PER_START)]


def median_with_interval(starts: list[list[float]]) -> tuple[float, float, float]:
    """The median of all rounds, and its 95 % bootstrap interval. The rounds of one start are not independent, so whole starts are resampled."""
    medians = [statistics.median(chain(*RANDOM.choices(starts, k=len(starts)))) for _ in range(RESAMPLES)]
    low, *_, high = statistics.quantiles(medians, n=40)
    return statistics.median(chain(*starts)), low, high


def measure_outside(args: argparse.Namespace, _folder: str) -> list[str]:
    """The speed of a shared machine can change by 15 % within 0.1 s, so the turns are much shorter than that.

    A node could do work in the turn of another. The rate per CPU time counts that work.
    The control is a second node without an index: its ratio shows the error of the method.
    """
    binaries = dict.fromkeys(["an index", "no index", "control"], args.binary) | ({"baseline": args.baseline} if args.baseline else {})
    misses = []
    table("Writes outside any index, 50 clients: ratios with 95 % intervals", ["command", "node with", "against"], OUTSIDE_FIGURES)
    for words in (request("set"), hset("other")):
        for pipeline in PIPELINES:
            name, load = f"{words[0]}, pipeline {pipeline}", Load(words, pipeline=pipeline, keys=OUTSIDE_KEYS)
            starts = [alternating_rounds(load, binaries) for _ in range(args.starts)]
            for side, base in (pair for pair in OUTSIDE_PAIRS if pair[1] in binaries):
                cells = []
                for n, figure in enumerate(OUTSIDE_FIGURES):
                    ratio, low, high = median_with_interval([[one[side][n] / one[base][n] for one in rounds] for rounds in starts])
                    cells.append(f"{ratio:.3f} ({low:.3f} to {high:.3f})")
                    if base == "control" and not RATE_RATIO_MIN <= ratio <= 1 / RATE_RATIO_MIN:
                        misses.append(f"{name}: inconclusive, because equal nodes have a ratio of {ratio:.3f} in the {figure}: use more --starts")
                    elif ratio < RATE_RATIO_MIN:
                        misses.append(f"{name}: {side} against {base} has {ratio:.3f} of the {figure}, and needs {RATE_RATIO_MIN}")
                row(name, side, base, *cells)
    return misses


def measure_indexed(args: argparse.Namespace, folder: str) -> list[str]:
    servers = start(args.binary, folder)

    def measure(pipeline: int, has_index: bool) -> list[float]:
        call(QUORATE_PORT, "FLUSHALL")
        return write_cost(Load(hset("order"), pipeline=pipeline, keys=10**9), args.seconds, servers, QUORATE_PORT, has_index)

    table("Indexed HSET of new keys against unindexed, 50 clients", ["pipeline"], ["per second", "CPU per command, µs"])
    for pipeline in PIPELINES:
        row(pipeline, *against(*in_turn(args.rounds, {has_index: partial(measure, pipeline, has_index) for has_index in (True, False)}).values()))
    return []


def measure_queries(args: argparse.Namespace, folder: str) -> list[str]:
    counts, misses = {QUORATE_PORT: DOCUMENTS // 10 // args.shrink, SECOND_PORT: DOCUMENTS // args.shrink}, []
    servers = {port: start(args.binary, folder, port) for port in counts}
    for port, count in counts.items():
        load_orders(count, port)
        create_index(port, f"{SCHEMA} note TEXT")

    def measure(query: Callable[[int], str], port: int) -> list[float]:
        groups = RANDOM.choices(range(counts[port] // MATCHES), k=QUERIES_PER_ROUND)
        lines = [["FT.SEARCH", "orders", query(group), "SORTBY", "total", "DIALECT", "2"] for group in groups]
        if (matches := call(port, *lines[0])[0]) != MATCHES:
            sys.exit(f"{lines[0]} has {matches} matches")
        servers[port].wait_until_idle()
        before = cpu_time(servers[port])
        send(lines, port=port)
        return [cpu_time(servers[port]).since(before).total / len(lines)]

    table(f"CPU per query in µs: the first 10 of {MATCHES} sorted matches", ["query"], [f"{count:,} documents" for count in counts.values()])
    for name, query in QUERIES.items():
        small, large = in_turn(args.rounds, {port: partial(measure, query, port) for port in counts}).values()
        row(name, f"{small[0]:.0f}", *against(large, small))
        if large[0] > QUERY_RATIO_MAX * small[0]:
            misses.append(f"{name}: costs more than {QUERY_RATIO_MAX} times as much in the large index")
    return misses


def time_with_pings(work: Callable[[], None]) -> tuple[float, float]:
    """The duration of `work`, and the longest wait for a PING meanwhile, in seconds."""
    with ThreadPoolExecutor(1) as pool, socket.create_connection(("127.0.0.1", QUORATE_PORT), 60) as s:
        began, longest, working = time.monotonic(), 0.0, pool.submit(work)
        while not working.done():
            sent = time.monotonic()
            command(s, "PING")
            longest = max(longest, time.monotonic() - sent)
            time.sleep(0.001)
        working.result()
        return time.monotonic() - began, longest


def measure_rebuild(args: argparse.Namespace, folder: str) -> list[str]:
    servers, count = start(args.binary, folder), DOCUMENTS // args.shrink
    load_orders(count)

    def used_memory() -> int:
        servers.wait_until_idle()
        return int(info(QUORATE_PORT, "memory")["used_memory"])

    without_index, rounds = used_memory(), []
    for _ in range(args.rounds):
        seconds, pause = time_with_pings(create_index)
        rounds.append((seconds, pause * 1000, (used_memory() - without_index) / count))
        call(QUORATE_PORT, "FT.DROPINDEX", "orders")
        servers.wait_until_idle()
    seconds, pause, size = map(statistics.median, zip(*rounds, strict=True))
    table("Backfill of two tags and a number", [], ["documents", "seconds", "longest pause, ms", "in the worst round", "bytes per document"])
    row(f"{count:,}", f"{seconds:.2f}", f"{pause:.1f}", f"{max(one[1] for one in rounds):.1f}", f"{size:.0f}")
    return []


def prose(count: int) -> list[str]:
    """Texts of made-up words whose frequencies follow Zipf's law, like those of a language. `w0x` and `w1x` are the most common."""
    words = [f"w{rank}x" for rank in range(VOCABULARY)]
    weights = list(accumulate(1 / (rank + 10) for rank in range(VOCABULARY)))
    seeded = random.Random(1)
    return [" ".join(seeded.choices(words, cum_weights=weights, k=TEXT_BYTES // 4))[:TEXT_BYTES] for _ in range(count)]


def text_round(servers: Servers, port: int, texts: list[str]) -> list[float]:
    """The TEXT_FIGURES of a node that has these texts and no index."""

    def cpu_seconds(work: Callable[[], None]) -> float:
        servers.wait_until_idle()
        before = cpu_time(servers)
        work()
        return cpu_time(servers).since(before).total / 1e6

    def query_ms(query: str) -> float:
        lines = [["FT.SEARCH", "orders", query, "NOCONTENT", "TIMEOUT", "0"]] * TEXT_QUERIES_PER_ROUND
        return cpu_seconds(lambda: send(lines, port=port)) * 1000 / len(lines)

    def write_tenth(shift: int) -> None:
        send((["HSET", f"order:{n}", "note", texts[n + shift]] for n in range(0, len(texts), 10)), 100, port)

    def replace() -> None:
        write_tenth(1)
        await_index(port)

    servers.wait_until_idle()
    without_index = int(info(port, "memory")["used_memory"])
    backfill = cpu_seconds(lambda: create_index(port, "note TEXT"))
    size = (int(info(port, "memory")["used_memory"]) - without_index) / 1e6
    figures = [backfill, size, query_ms("w0x w1x"), query_ms('"w0x w1x"'), cpu_seconds(replace)]

    call(port, "FT.DROPINDEX", "orders")
    write_tenth(0)
    call(port, "SAVE")
    return figures


def measure_text(args: argparse.Namespace, folder: str) -> list[str]:
    texts, rounds = prose(TEXTS // args.shrink), {}
    for side, binary, port in [("binary", args.binary, QUORATE_PORT), ("baseline", args.baseline, SECOND_PORT)]:
        if binary:
            rounds[side] = partial(text_round, start(binary, folder, port), port, texts)
            send((["HSET", f"order:{n}", "note", text] for n, text in enumerate(texts)), 100, port)
            call(port, "SAVE")

    medians = in_turn(args.rounds, rounds)
    ratios = {side: phrase / words for side, (_, _, words, phrase, _) in medians.items()}
    table(f"CPU time and memory for {len(texts):,} texts of {TEXT_BYTES:,} bytes", ["node"], [*TEXT_FIGURES, "phrase ÷ words"])
    for side, figures in medians.items():
        row(side, *against(figures, medians.get("baseline", figures)), f"{ratios[side]:.1f}")
    return [f"a phrase costs more than {PHRASE_RATIO_MAX} times as much as its words"] if ratios["binary"] > PHRASE_RATIO_MAX else []


# Each returns the requirements that it has missed.
PARTS = {"outside": measure_outside, "indexed": measure_indexed, "queries": measure_queries, "rebuild": measure_rebuild, "text": measure_text}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", default=str(ROOT / "target/release/quorate"))
    parser.add_argument("--baseline", metavar="BINARY", help="built with the same profile: for `outside` a release without search, for `text` any with it")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--rounds", type=int, default=5, help="of all parts but `outside`")
    parser.add_argument("--starts", type=int, default=30, help="of the nodes, for each load of `outside`")
    parser.add_argument("--seconds", type=float, default=1, help="of each round of `indexed`")
    parser.add_argument("--shrink", type=int, choices=[1, 10, 100], default=1, help="divides the numbers of documents")
    args = parser.parse_args()
    if args.starts < 2:
        parser.error("an interval needs at least 2 --starts")
    if {"outside", "indexed"} & set(args.only):
        build_load()  # The servers' CPU time during a build must not count.
    misses = []
    for part in args.only:
        with workspace() as folder:
            misses += PARTS[part](args, folder)
    if misses:
        sys.exit("\n".join(misses))


if __name__ == "__main__":
    main()
