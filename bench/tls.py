#!/usr/bin/env python3
"""What encryption costs: Redis and Quorate, each with and without TLS, all in turn in one run.

Quorate's nodes encrypt what they tell each other as well. Needs redis-server and redis-benchmark with TLS, and a release build.

    bench/tls.py [--rounds 3] [--seconds 2] [--binary target/release/quorate]
"""

import argparse
import shutil
import statistics
import tempfile

from lib.servers import QUORATE_PORT, REDIS_PORT, Servers, leader_port, start_quorate, start_redis
from lib.tls import CELLS, FILES, TLS_OFFSET, create_certificates, quorate_options, run


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--binary", default="target/release/quorate")
    args = parser.parse_args()
    folder = tempfile.mkdtemp(prefix="quorate-bench-")
    encrypted = create_certificates(args.binary, folder)

    def of_redis(n: int) -> list[str]:
        given = [part for name, file in FILES.items() for part in (f"--tls-{name}", f"{folder}/tls/{file}")]
        return ["--tls-port", str(REDIS_PORT + TLS_OFFSET + n), "--tls-auth-clients", "no", *given]

    def of_quorate(n: int) -> list[str]:
        return [*quorate_options(folder, QUORATE_PORT + n - 1), "--set", "tls-cluster=yes"]

    try:
        start_redis(folder, of_redis)
        start_quorate(args.binary, folder, more=of_quorate)
        ports = [REDIS_PORT, leader_port()]
        print(f"{'test':<5}{'-P':>4} | {'redis/s':>9}{'with TLS':>10} | {'quorate/s':>10}{'with TLS':>10} | {'ratio with TLS':>15}")
        for test, pipeline, rate in CELLS:
            requests = int(rate * args.seconds)
            rounds = []
            for _ in range(args.rounds):
                measured = []
                for port in ports:
                    for offset, more in ((0, ()), (TLS_OFFSET, encrypted)):
                        measured.append(run(port + offset, test, pipeline, requests, more))
                rounds.append(measured)
            redis, redis_tls, quorate, quorate_tls = (statistics.median(column) for column in zip(*rounds, strict=True))
            ratio = statistics.median(measured[3] / measured[1] for measured in rounds)
            print(
                f"{test:<5}{pipeline:>4} | {redis:>9.0f}{redis_tls / redis:>10.2f} | {quorate:>10.0f}{quorate_tls / quorate:>10.2f} | "
                f"{ratio:>15.2f}",
                flush=True,
            )
    finally:
        Servers.stop_all()
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
