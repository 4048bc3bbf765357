#!/usr/bin/env python3
"""Vector search on one node: exact search against NumPy, HNSW against the vector sets of Redis 8, and a restart after kill -9.

Needs NumPy. Times are CPU times of the whole server. Exits with 1 if a recall of Quorate is below 0.95.
Like embeddings, the vectors lie near a space of fewer dimensions. `--latent 128` is much harder, and needs a higher EF than 50.
"""

import argparse
import importlib
import itertools
import os
import socket
import statistics
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from lib.generator import ROOT
from lib.load import against, row, table
from lib.pipelines import Line, packed
from lib.servers import QUORATE_PORT, REDIS, REDIS_PORT, Servers, call, cpu_time, reply, start_quorate, start_redis, workspace

K, M, EF_CONSTRUCTION, EF_RUNTIME = 10, 16, 200, 50
RECALL_MIN = 0.95


def send(port: int, lines: Iterable[Line], pipeline: int) -> list[Any]:
    rest, replies = iter(lines), list[Any]()
    with socket.create_connection(("127.0.0.1", port), 120) as s, s.makefile("rb") as stream:
        while batch := list(itertools.islice(rest, pipeline)):
            s.sendall(b"".join(map(packed, batch)))
            replies += [reply(stream) for _ in batch]
    return replies


class Data:
    """Vectors, queries, and their nearest neighbors according to NumPy."""

    def __init__(self, args: argparse.Namespace, seed: int) -> None:
        # NumPy reads these when it is imported.
        os.environ.update(OPENBLAS_NUM_THREADS="1", OMP_NUM_THREADS="1")
        generator = importlib.import_module("numpy").random.default_rng
        random, count = generator(seed), args.count + args.queries
        basis = generator(0).normal(size=(args.latent, args.dimensions)) / args.latent**0.5
        points = random.normal(size=(count, args.latent)) @ basis + 0.1 * random.normal(size=(count, args.dimensions))
        points = (points / (points**2).sum(axis=1, keepdims=True) ** 0.5).astype("<f4")
        vectors, queries = points[: args.count], points[args.count :]
        began = time.process_time()
        nearest = [(vectors @ query).argpartition(-K)[-K:].tolist() for query in queries]
        self.numpy_us: float = (time.process_time() - began) * 1e6 / args.queries
        self.nearest = [set(map(str, ids)) for ids in nearest]
        self.vectors: list[bytes] = [vector.tobytes() for vector in vectors]
        self.queries: list[bytes] = [query.tobytes() for query in queries]

    def search(self, servers: Servers, port: int, line: Callable[[bytes], Line]) -> tuple[float, float]:
        """Microseconds per query as the median of three rounds, and recall."""
        costs = []
        for _ in range(3):
            servers.wait_until_idle()
            before = cpu_time(servers)
            replies = send(port, map(line, self.queries), 1)
            costs.append(cpu_time(servers).since(before).total / len(replies))
        return statistics.median(costs), statistics.mean(len(best & set(found)) / K for best, found in zip(self.nearest, replies, strict=True))


def knn(ef: int | None) -> Callable[[bytes], Line]:
    query = f"*=>[KNN {K} @v $q{f' EF_RUNTIME {ef}' if ef else ''}]"
    return lambda vector: ["FT.SEARCH", "i", query, "PARAMS", 2, "q", vector, "NOCONTENT", "TIMEOUT", 0, "DIALECT", 2]


def create(args: argparse.Namespace, algorithm: str, *more: str | int) -> None:
    options = ["TYPE", "FLOAT32", "DIM", args.dimensions, "DISTANCE_METRIC", "COSINE", *more]
    send(QUORATE_PORT, [["FT.CREATE", "i", "SCHEMA", "v", "VECTOR", algorithm, len(options), *options]], 1)


def wait_for_graph(count: int) -> None:
    while True:
        words = call(QUORATE_PORT, "FT.INFO", "i")
        info = dict(zip(words[::2], words[1::2], strict=True))
        if int(info["num_docs"]) == count and info["vectors_waiting"] == 0:
            return
        time.sleep(0.02)


def write(data: Data) -> None:
    send(QUORATE_PORT, (["HSET", n, "v", vector] for n, vector in enumerate(data.vectors)), 100)
    wait_for_graph(len(data.vectors))


def wait_for_background(servers: Servers, delay_s: float) -> None:
    """Waits for a save or a rebuild that starts within this time."""
    while True:
        before = cpu_time(servers)
        time.sleep(delay_s)
        if cpu_time(servers).since(before).other < 0.05e6 * delay_s:
            return


def measure_exact(args: argparse.Namespace, data: Data) -> float:
    with workspace() as folder:
        servers = start_quorate(args.binary, folder, 1)
        create(args, "FLAT")
        write(data)
        cost, recall = data.search(servers, QUORATE_PORT, knn(None))
    row("exact search", "NumPy", *against([cost], [data.numpy_us]), f"{data.numpy_us:.0f}", f"{recall:.3f}", "1")
    return recall


def measure_redis(args: argparse.Namespace, data: Data) -> tuple[float, float, float]:
    """Microseconds per insertion and per query, and recall."""
    with workspace() as folder:
        servers = start_redis(folder, count=1, binary=args.redis)
        before = cpu_time(servers)
        send(REDIS_PORT, (["VADD", "v", "FP32", v, n, "NOQUANT", "M", M, "EF", EF_CONSTRUCTION] for n, v in enumerate(data.vectors)), 100)
        cost = cpu_time(servers).since(before).total / args.count
        return cost, *data.search(servers, REDIS_PORT, lambda v: ["VSIM", "v", "FP32", v, "COUNT", K, "EF", EF_RUNTIME, "NOTHREAD"])


def measure_graph(args: argparse.Namespace, data: Data) -> float:
    """Returns the lowest recall."""
    vadd, vsim, vsim_recall = measure_redis(args, data)
    recalls: list[float] = []

    def search(name: str, ef: int | None) -> None:
        cost, recall = data.search(servers, QUORATE_PORT, knn(ef))
        row(name, f"VSIM, EF {EF_RUNTIME}", *against([cost], [vsim]), f"{vsim:.0f}", f"{recall:.3f}", f"{vsim_recall:.3f}")
        recalls.append(recall)

    with workspace() as folder:
        servers = start_quorate(args.binary, folder, 1)
        create(args, "HNSW", "M", M, "EF_CONSTRUCTION", EF_CONSTRUCTION)
        began, before = time.monotonic(), cpu_time(servers)
        write(data)
        build_s = time.monotonic() - began
        row("HNSW insertion", "VADD NOQUANT", *against([cpu_time(servers).since(before).total / args.count], [vadd]), f"{vadd:.0f}", "", "")
        wait_for_background(servers, 1)
        search(f"HNSW search, EF {EF_RUNTIME}", EF_RUNTIME)
        search("HNSW search, default EF", None)

        while list(Path(folder).glob("q1/graphs/*.new")):
            time.sleep(0.1)
        servers.processes[0].kill()
        servers.processes[0].wait()
        began = time.monotonic()
        servers = start_quorate(args.binary, folder, 1)
        serving_s = time.monotonic() - began
        wait_for_graph(args.count)
        restart_s = time.monotonic() - began

        data = Data(args, 2)
        write(data)
        search("all vectors replaced (with the rebuild's CPU)", EF_RUNTIME)
        wait_for_background(servers, 6)
        search("after the rebuild", EF_RUNTIME)
    print(f"\nBuild {build_s:.2f} s. Restart {restart_s:.2f} s ({restart_s / build_s:.3f}×), of which {serving_s:.2f} s until keys are served.")
    return min(recalls)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", default=str(ROOT / "target/release/quorate"))
    parser.add_argument("--redis", default=REDIS)
    parser.add_argument("--count", type=int, default=20_000)
    parser.add_argument("--dimensions", type=int, default=128)
    parser.add_argument("--latent", type=int, default=16, help="the dimensions of the space that the vectors are near")
    parser.add_argument("--queries", type=int, default=500)
    args = parser.parse_args()
    data = Data(args, 1)
    table(f"{args.count:,} vectors of {args.dimensions} floats", ["operation", "peer"], ["µs", "peer's µs", f"recall@{K}", "peer's recall"])
    if min(measure_exact(args, data), measure_graph(args, data)) < RECALL_MIN:
        sys.exit(f"recall is below {RECALL_MIN}")


if __name__ == "__main__":
    main()
