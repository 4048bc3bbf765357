"""The classes of the Python package. Most tests run with the synchronous classes and with those for asyncio."""

import asyncio
import contextlib
import inspect
import pickle
import socket
import time

import pytest
import redis
from support.cluster import PATIENCE
from test_once import quorate
from test_wrappers import node, relay, shared  # noqa: F401

import quorate.asyncio  # isort: skip


class Flavor:
    """Lets one coroutine drive either package. The synchronous one runs in threads."""

    def __init__(self, is_async, port):
        self.is_async, self.package = is_async, quorate.asyncio if is_async else quorate
        # Nothing listens on the first address.
        self.refusing = socket.socket()
        self.refusing.bind(("127.0.0.1", 0))
        self.db = self.package.connect(f"127.0.0.1:{self.refusing.getsockname()[1]}", f"127.0.0.1:{port}", decode_responses=True)

    async def __call__(self, function, *args, **options):
        result = function(*args, **options) if self.is_async else await asyncio.to_thread(function, *args, **options)
        return await result if inspect.isawaitable(result) else result

    def callback(self, function):
        loop = asyncio.get_running_loop()
        if self.is_async:
            return function

        def call(*args, **options):
            return asyncio.run_coroutine_threadsafe(function(*args, **options), loop).result()

        call.__signature__ = inspect.signature(function)
        return call

    @contextlib.asynccontextmanager
    async def enter(self, manager):
        async with contextlib.AsyncExitStack() as stack:
            yield await stack.enter_async_context(manager) if self.is_async else stack.enter_context(manager)

    @contextlib.asynccontextmanager
    async def working(self, queue, handler, **options):
        worker = queue.worker(self.callback(handler), **options).start()
        try:
            yield worker
        finally:
            await self(worker.stop, PATIENCE)


def both(scenario):
    @pytest.mark.parametrize("is_async", [False, True], ids=["sync", "asyncio"])
    def test(is_async, node, relay):  # noqa: F811
        async def main():
            run = Flavor(is_async, relay.port)
            run.node, run.relay = node, relay
            try:
                await asyncio.wait_for(scenario(run, run.package, run.db), PATIENCE)
            finally:
                await run(run.db.aclose if is_async else run.db.close)
                run.refusing.close()

        asyncio.run(main())

    return test


async def until(condition):
    while not condition():
        await asyncio.sleep(0.01)


@both
async def test_writes_count_once_although_replies_and_sessions_are_lost(run, package, db):
    await run(db.set, "n", 100)
    run.relay.lose(b":101\r\n", b":102\r\n", b":400\r\n")
    assert await run(db.incr, "n") == 101
    assert await run(db.pipeline().incr("n").execute) == [102]
    pipeline = db.pipeline(transaction=False)
    for _ in range(400):
        pipeline.incr("n")
    assert await run(pipeline.execute) == list(range(103, 503)) and run.relay.lost == 3
    await run(db.delete, "{t}nothing")
    run.relay.overrun()
    await run(db.delete, "{t}nothing")
    assert len(run.relay.sessions()) == 2


@both
async def test_results_progress_and_dependencies(run, package, db):
    queue, proceed = package.Queue(db, "q", serializer=pickle), asyncio.Event()
    jobs = [package.NewJob({1}, id="a"), package.NewJob({2}, id="b"), package.NewJob(None, id="union", after=["a", "b"]), package.NewJob(0, id="a")]
    assert await run(queue.add_many, jobs) == ["a", "b", "union", None]

    async def handle(job):
        if job.id == "union":
            return await run(queue.result, "a", 0) | await run(queue.result, "b", 0)
        await run(job.progress, 50)
        await proceed.wait()
        return job.data

    async with run.working(queue, handle, concurrency=3):
        while (await run(queue.job, "a")).progress != 50:
            await asyncio.sleep(0.01)
        with pytest.raises(TimeoutError):
            await run(queue.result, "union", 0.01)
        proceed.set()
        assert await run(queue.result, "union") == {1, 2}
    with pytest.raises(package.JobNotFound):
        await run(queue.result, "other")


@both
async def test_a_failed_attempt_leaves_no_writes_and_a_lost_acknowledgement_counts_once(run, package, db):
    queue = package.Queue(db, "q")
    await run(queue.configure, tries=3, backoff=3600)
    run.node.call("QADD", "q", "not json", "ID", "garbled")
    await run(queue.add_many, [package.NewJob(name, id=name) for name in ("flaky", "always", "unserializable", "large")])

    async def handle(job):
        job.transaction.hincrby("done", job.id, 77)
        if job.data == "always" or (job.data, job.attempts) == ("flaky", 1):
            raise package.RetryAfter(0, "busy")
        return {"unserializable": {1}, "large": "x" * 2**20}.get(job.data)

    run.relay.lose(b":77\r\n")
    async with run.working(queue, handle):
        assert await run(queue.result, "flaky") is None
        for name, reason in (("always", "busy"), ("garbled", "deserialized"), ("unserializable", "serialized"), ("large", "at most 1 MiB")):
            with pytest.raises(package.JobFailed, match=reason):
                await run(queue.result, name)
    assert (await run(db.hgetall, "done"), run.relay.lost) == ({"flaky": "77"}, 1)
    dead = [job async for job in queue.jobs("dead")] if run.is_async else list(queue.jobs("dead"))
    assert {job.id: job.attempts for job in dead} == {"garbled": 1, "always": 3, "unserializable": 1, "large": 1}
    assert (await run(queue.retry, "*"), await run(queue.cancel, "*")) == (4, 4)


@both
async def test_a_worker_renews_its_claim_and_notices_its_loss(run, package, db):
    queue, ended = package.Queue(db, "q"), asyncio.Event()
    await run(queue.add, None)

    async def handle(job):
        job.transaction.set("written", 1)
        await until(lambda: run.relay.requests.count(b"\n%d\r" % job.token) >= 3)
        run.node.call("DEL", "q")
        with contextlib.suppress(asyncio.CancelledError):
            await until(lambda: job.is_lost)
        ended.set()

    async with run.working(queue, handle, visibility_timeout=2):
        await ended.wait()
    assert run.node.call("EXISTS", "written") == 0


@both
async def test_a_job_that_is_interrupted_by_stop_returns_to_the_queue(run, package, db):
    queue, started = package.Queue(db, "q"), asyncio.Event()
    job_id = await run(queue.add, None)

    async def handle(job):
        started.set()
        await until(lambda: job.is_lost)

    async with run.working(queue, handle) as worker:
        await started.wait()
        assert await run(worker.stop, 0) is False
    job = await run(queue.job, job_id)
    assert (job.state, job.attempts) == ("waiting", 0)


@both
async def test_a_worker_drains_a_queue_above_maxmemory(run, package, db):
    def is_full():
        with run.node.connect() as client:
            return client.pipeline([["SET", "probe", 1]]) != ["OK"]

    queue = package.Queue(db, "q")
    await run(queue.add, None)
    run.node.call("CONFIG", "SET", "maxmemory", 1)
    try:
        await until(lambda: is_full())
        async with run.working(queue, lambda job: asyncio.sleep(0)):
            await until(lambda: run.node.call("QINFO", "q", "ID", 1) is None)
    finally:
        run.node.call("CONFIG", "SET", "maxmemory", 0)
        await until(lambda: not is_full())


@both
async def test_settings_schedules_and_calls(run, package, db):
    queue, value = package.Queue(db, "q"), bytes([0, 255, 32, 34, 39, 92, 10])
    transaction = db.pipeline()
    queue.add_to(transaction, package.Call("MSET", "a", value, "b", ""))
    await run(transaction.execute)
    await until(lambda: run.node.call("MGET", "a", "b") == [value, b""])
    await run(queue.add, None, id="noon", cron="0 12 1 1 *", timezone="Asia/Tokyo")
    assert time.gmtime((await run(queue.job, "noon")).due).tm_hour == 3
    await run(queue.configure, rate=(1, 366 * 86_400))
    await run(queue.add, None)
    run.node.call("QPOP", "q", 1000)
    assert (await run(queue.counts))["throttled-ms"] > 0
    await run(queue.configure, rate=None)
    assert (await run(queue.counts))["throttled-ms"] == 0
    with pytest.raises(TypeError):
        await run(queue.configure, trys=5)


@both
async def test_a_lock_excludes_renews_itself_and_fences(run, package, db):
    lock, other = package.Lock(db, "lock", ttl=6), package.Lock(db, "lock")
    with pytest.raises(package.LockLost):
        async with run.enter(lock):
            token = lock.token
            assert not await run(other.acquire, 0.02)
            async with run.enter(lock.transaction()) as transaction:
                transaction.set("n", 1)
            end = run.node.call("PEXPIRETIME", "lock")
            await until(lambda: run.node.call("PEXPIRETIME", "lock") > end)
            waiting = asyncio.create_task(run(other.acquire))
            run.node.call("DEL", "lock")
            assert await waiting and other.token > token
            with pytest.raises(package.LockLost):
                async with run.enter(lock.transaction()) as transaction:
                    transaction.set("n", 2)
            assert not lock.is_held and other.is_held
    await run(other.release)
    assert (run.node.call("GET", "n"), run.node.call("EXISTS", "lock")) == (b"1", 0)


@both
async def test_a_cache_loads_once_and_stores_no_invalidated_value(run, package, db):
    calls, behavior = [], "fail"

    @package.cached(db, "page:{number}:{language}", ttl=3600, lease=3600, stale=600)
    @run.callback
    async def page(number, language="en"):
        calls.append(number)
        await asyncio.sleep(0.05)
        if behavior == "fail":
            raise OSError("down")
        if behavior == "outdated":
            await run(page.invalidate, number)
        return behavior

    with pytest.raises(OSError):
        await run(page, 7)
    behavior = "outdated"
    assert (await run(page, 7), run.node.call("EXISTS", "page:7:en")) == ("outdated", 0)
    calls, behavior = [], None
    assert (await asyncio.gather(*(run(page, 7) for _ in range(4))), calls) == ([None] * 4, [7])
    run.node.call("EXPIRE", "page:7:en", 500)
    behavior = "fail"
    assert (await run(page, 7), calls) == (None, [7, 7])
    behavior = "fresh"
    assert await run(page, number=7) == "fresh"


def test_a_method_can_be_cached(node):  # noqa: F811
    class Shop:
        name, calls = "a", 0

        @quorate.cached(quorate.Redis(port=node.port), "{self.name}:{item}", ttl=3600)
        def price(self, item):
            self.calls += 1
            return self.calls

    shop = Shop()
    assert (shop.price("tea"), shop.price("tea"), shop.price.invalidate("tea"), shop.price("tea")) == (1, 1, None, 2)
    assert node.call("GET", "a:tea") == b"2"


@both
async def test_a_rate_limiter(run, package, db):
    slow = package.RateLimiter(db, "slow", limit=2, period=3600)
    decisions = [await run(slow.hit, key) for key in "aaab"]
    assert [(bool(decision), decision.remaining) for decision in decisions] == [(True, 1), (True, 0), (False, 0), (True, 1)]
    with pytest.raises(TimeoutError):
        await run(slow.wait, "a", timeout=0.01)
    fast, started = package.RateLimiter(db, "fast", limit=20, period=1, burst=1), time.monotonic()
    for _ in range(5):
        await run(fast.wait)
    assert time.monotonic() - started > 0.15


@both
async def test_a_subscriber_commits_once_and_reports_gaps(run, package, db):
    first, second = (package.Subscriber(db, "news", "billing", match=("kind", "order")) for _ in range(2))

    def billing(then=None):
        async def bill(batch):
            for _, fields in batch.entries:
                batch.transaction.incrby("sum", fields["price"])
            if then:
                await run(*then)

        return run.callback(bill)

    for kind in ("order", "other"):
        run.node.call("XADD", "news", "*", "kind", kind, "price", 5)
    with pytest.raises(redis.ResponseError):
        await run(first.poll, billing((db.get, "news")))
    await run(first.poll, billing((second.poll, billing())))
    assert (run.node.call("GET", "sum"), await run(first.poll, billing())) == (b"5", False)
    run.node.call("XADD", "news", "MAXLEN", 0, "*", "kind", "order", "price", 100)
    with pytest.raises(package.EntriesLost):
        await run(first.run, billing())
    await run(first.seek, "$")
    running = asyncio.create_task(run(first.run, billing((first.stop,))))
    run.node.call("XADD", "news", "*", "kind", "order", "price", 2)
    await running
    assert run.node.call("GET", "sum") == b"7"
