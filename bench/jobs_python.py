"""One side of `bench/jobs.py --python`: fills a queue, and empties it with one worker. Prints the jobs per second.

The time runs from the first acknowledgement to the last, as the server reports them. It leaves out adding the jobs, because Celery has no
bulk call, and its producer would be the limit.
"""

import asyncio
import multiprocessing
import sys
import time
from typing import Any

import quorate
import quorate.asyncio
import redis
from celery import Celery  # type: ignore[import-untyped]

CONCURRENCY, AT_ONCE = 50, 100
TIMEOUT = 240


class CelerySide:
    def __init__(self, port: int, pool: str) -> None:
        self.db, self.pool = redis.Redis(host="127.0.0.1", port=port), pool
        self.app = Celery(broker=f"redis://127.0.0.1:{port}")
        # Like Quorate's worker, it acknowledges a job after its handler. Without a prefetch limit, it never pauses its consumer.
        self.app.conf.update(task_acks_late=True, task_ignore_result=True, worker_prefetch_multiplier=0)

        def job(data: Any) -> None:
            pass

        self.task = self.app.task(job, name="job")

    def fill(self, count: int) -> None:
        for number in range(count):
            self.task.delay({"n": number})

    def work(self) -> None:
        # The prefork pool keeps its default of one process per CPU.
        size = [f"--concurrency={CONCURRENCY}"] if self.pool == "threads" else []
        self.app.worker_main(["--quiet", "worker", f"--pool={self.pool}", *size, "--without-gossip", "--without-mingle", "--without-heartbeat"])

    def unfinished(self) -> int:
        with self.db.pipeline() as transaction:
            transaction.llen("celery")
            transaction.hlen("unacked")
            return sum(transaction.execute())


class QuorateSide:
    def __init__(self, port: int, pool: str) -> None:
        self.address, self.pool = f"127.0.0.1:{port}", pool
        self.queue = quorate.Queue(quorate.connect(self.address), "work")

    def fill(self, count: int) -> None:
        for first in range(0, count, AT_ONCE):
            self.queue.add_many(quorate.NewJob({"n": number}) for number in range(first, min(first + AT_ONCE, count)))

    def work(self) -> None:
        async def handle(job: quorate.asyncio.Job) -> None:
            pass

        if self.pool == "threads":
            self.queue.worker(lambda job: None, concurrency=CONCURRENCY, keep_results=False).run()
        else:
            queue = quorate.asyncio.Queue(quorate.asyncio.connect(self.address), "work")
            asyncio.run(queue.worker(handle, concurrency=CONCURRENCY, keep_results=False).run())

    def unfinished(self) -> int:
        counts = self.queue.counts()
        return sum(counts.get(state, 0) for state in ("waiting", "delayed", "taken", "dead"))


def main() -> None:
    (system, pool), port, count = sys.argv[1].split("-"), int(sys.argv[2]), int(sys.argv[3])
    side = CelerySide(port, pool) if system == "celery" else QuorateSide(port, pool)
    side.fill(count)
    worker = multiprocessing.get_context("fork").Process(target=side.work)
    worker.start()
    deadline = time.monotonic() + TIMEOUT

    def wait_until(at_most: int) -> tuple[int, float]:
        while (left := side.unfinished()) > at_most:
            if not worker.is_alive() or time.monotonic() > deadline:
                sys.exit(f"the worker has left {left} jobs unfinished")
            time.sleep(0.02)
        return left, time.monotonic()

    try:
        (left, begun), (_, ended) = wait_until(count - 1), wait_until(0)
    finally:
        worker.terminate()
        worker.join()
    print(round(left / (ended - begun)))


if __name__ == "__main__":
    main()
