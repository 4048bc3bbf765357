"""The Python package with many callers: coroutines, cancellation, shared connections, and long waits."""

import asyncio
import functools
import itertools
import math
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from support.cluster import PATIENCE, eventually
from test_python_package import Flavor, both, quorate, until
from test_wrappers import node, relay, shared  # noqa: F401

from quorate._core.blocking import block_seconds  # isort: skip
from quorate._core.nodes import Nodes  # isort: skip


def with_asyncio(scenario):
    def test(node):  # noqa: F811
        async def main():
            async with asyncio.timeout(PATIENCE), quorate.asyncio.connect(f"127.0.0.1:{node.port}", max_connections=8) as db:
                await scenario(node, db)

        asyncio.run(main())

    return test


def blocked(server):
    return int(server.info("clients")["blocked_clients"])


async def double(job):
    return 2 * job.data


class Doubler:
    async def __call__(self, job):
        return 2 * job.data


def test_the_synchronous_classes_refuse_what_they_cannot_run(node):  # noqa: F811
    db = quorate.connect(f"127.0.0.1:{node.port}")
    queue, subscriber = quorate.Queue(db, "q"), quorate.Subscriber(db, "news", "billing")
    for handler, use in itertools.product(
        (double, functools.partial(double), Doubler()), (queue.worker, queue.task("name"), subscriber.poll, quorate.cached(db, "key", ttl=1))
    ):
        with pytest.raises(TypeError, match="quorate.asyncio"):
            use(handler)
    db.xadd("news", {"n": 1})
    queue.configure(tries=1)
    for handler, reason in ((lambda job: double(job), "cannot await"), (lambda job: (n for n in [1]), "generator")):
        with pytest.raises(TypeError, match=reason):
            subscriber.poll(handler)
        job_id = queue.add(1)
        with queue.worker(handler, keep_results=False), pytest.raises(quorate.JobFailed, match=reason):
            queue.result(job_id, PATIENCE)
    assert subscriber.poll(lambda batch: None)
    with pytest.raises(StopIteration):
        quorate.cached(db, "key", ttl=1)(lambda: next(iter([])))()


@pytest.mark.parametrize("package, other", [(quorate, quorate.asyncio), (quorate.asyncio, quorate)], ids=["sync", "asyncio"])
def test_a_client_of_the_other_kind_is_refused(package, other, node):  # noqa: F811
    db = other.connect(f"127.0.0.1:{node.port}")
    for create in (
        lambda: package.Queue(db, "q"), lambda: package.Lock(db, "lock"), lambda: package.Worker(db, "q", print),
        lambda: package.Subscriber(db, "news", "a"), lambda: package.RateLimiter(db, "r", limit=1, period=1), lambda: package.cached(db, "k", ttl=1)(abs),
    ):
        with pytest.raises(TypeError, match="asyncio"):
            create()


@with_asyncio
async def test_asyncio_awaits_every_kind_of_handler(server, db):
    async def forgets_to_await(job):
        return double(job)

    queue = quorate.asyncio.Queue(db, "q")
    handlers = [functools.partial(double), Doubler(), lambda job: double(job), forgets_to_await, lambda job: 42, lambda job: job.transaction.incr("n")]
    jobs = [await queue.task(f"task{n}")(handler).submit(21) for n, handler in enumerate(handlers)]
    async with queue.worker():
        assert [await job.result() for job in jobs] == [42] * 5 + [None]
    assert await db.get("n") == b"1"


@with_asyncio
async def test_a_cancellation_at_any_step_is_raised_and_leaves_no_lock_or_lease(server, db):
    @quorate.asyncio.cached(db, "page", ttl=3600, lease=3600)
    async def page():
        await asyncio.sleep(0)
        raise KeyError

    async def locked():
        async with quorate.asyncio.Lock(db, "lock", ttl=3600):
            await asyncio.sleep(0)

    for operation, steps in itertools.product((locked, page, lambda: db.blpop("empty", 0)), range(25)):
        task = asyncio.create_task(operation())
        for _ in range(steps):
            # The round trip gives the task's replies the time to arrive.
            server.call("PING")
            await asyncio.sleep(0)
        was_running = task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        assert task.cancelled() == was_running
        await locked()
        with pytest.raises(KeyError):
            await page()


@with_asyncio
async def test_a_lock_that_is_granted_to_a_cancelled_waiter_is_released(server, db):
    token = server.call("LOCK", "lock", 3_600_000)
    waiter = asyncio.create_task(quorate.asyncio.Lock(db, "lock", ttl=3600).acquire())
    await until(lambda: blocked(server))
    server.call("RELEASE", "lock", token)
    waiter.cancel()
    async with quorate.asyncio.Lock(db, "lock"):
        assert waiter.cancelled()


def test_a_cancelled_waiter_leaves_no_lock_when_the_program_ends(node, monkeypatch):  # noqa: F811
    monkeypatch.setattr("quorate._core.cancellation._GRACE_SECONDS", PATIENCE)

    async def main():
        token = node.call("LOCK", "lock", 3_600_000)
        waiter = asyncio.create_task(quorate.asyncio.Lock(quorate.asyncio.connect(f"127.0.0.1:{node.port}"), "lock", ttl=3600).acquire())
        await until(lambda: blocked(node))
        node.call("RELEASE", "lock", token)
        waiter.cancel()

    asyncio.run(main())
    assert not node.call("EXISTS", "lock")


@both
async def test_result_waiters_block_no_connection_of_a_small_pool(run, package, db):
    await until(lambda: not blocked(run.node))
    queue, db.connection_pool.max_connections = package.Queue(db, "q"), 5
    waiter = asyncio.create_task(run(queue.result, await run(queue.add, 1), 0.3))
    while not waiter.done():
        assert not blocked(run.node)
        await asyncio.sleep(0.02)
    assert isinstance(waiter.exception(), TimeoutError)


@both
async def test_the_timeout_of_a_result_holds_on_a_stalled_node(run, package, db):
    queue = package.Queue(package.connect(f"127.0.0.1:{run.node.port}", socket_timeout=None), "q")
    run.node.stop()
    try:
        waiter = asyncio.create_task(run(queue.result, "a", 0.01))
        await until(waiter.done)
        assert isinstance(waiter.exception(), TimeoutError)
    finally:
        run.node.cont()


@both
async def test_more_waiters_than_connections(run, package, db):
    count, calls, db.connection_pool.max_connections = 60, [], 8
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2 * count))

    @package.cached(db, "page", ttl=3600, lease=3600)
    @run.callback
    async def page():
        calls.append(None)
        await until(lambda: blocked(run.node))
        return []

    pages = await asyncio.gather(*(run(page) for _ in range(count)))
    assert (pages, len(calls), len(set(map(id, pages)))) == ([[]] * count, 1, count)

    async def increment():
        lock = package.Lock(db, "lock")
        assert await run(lock.acquire)
        await run(db.set, "n", int(await run(db.get, "n") or 0) + 1)
        await run(lock.release)

    await asyncio.gather(*(increment() for _ in range(count)))
    assert await run(db.get, "n") == str(count)


@with_asyncio
async def test_more_result_waiters_than_the_shared_commands_can_name(server, db):
    queue, db.connection_pool.max_connections = quorate.asyncio.Queue(db, "q"), 40
    never = await queue.add(0, delay=3600)
    waiting = [asyncio.create_task(queue.result(never)) for _ in range(4100)]
    results = asyncio.gather(*map(queue.result, await queue.add_many(map(quorate.NewJob, range(50)))))
    async with queue.worker(double):
        assert await results == list(range(0, 100, 2))
    await queue.cancel(never)
    assert {type(error) for error in await asyncio.gather(*waiting, return_exceptions=True)} == {quorate.JobNotFound}


@with_asyncio
async def test_a_caller_does_not_share_a_read_that_began_before_its_call(server, db):
    execute, has_read, proceed = db.execute_command, asyncio.Event(), asyncio.Event()

    async def delayed(*line, **options):
        reply = await execute(*line, **options)
        has_read.set()
        await proceed.wait()
        return reply

    page, db.execute_command = quorate.asyncio.cached(db, "page", ttl=3600)(lambda: "new"), delayed
    server.call("SET", "page", '"old"')
    early = asyncio.create_task(page())
    await has_read.wait()
    server.call("DEL", "page")
    late = asyncio.create_task(page())
    await asyncio.sleep(0)
    proceed.set()
    assert (await early, await late) == ("old", "new")


@both
async def test_blocking_commands_outlast_the_socket_timeout(run, package, db):
    await run(db.set, "warm", 1)
    await run(db.connection_pool.disconnect)
    db.connection_pool.reset()
    db.connection_pool.connection_kwargs["socket_timeout"] = 0.4
    pipeline = db.pipeline(transaction=False).blpop("b", 1).incr("n")
    endless = asyncio.create_task(run(db.brpop, "c", 0))
    popped, piped, read = await asyncio.gather(run(db.blpop, "a", 1), run(pipeline.execute), run(db.xread, {"s": "$"}, block=1000))
    run.node.call("RPUSH", "c", "late")
    assert (popped, piped, bool(read), list(await endless)) == (None, [None, 1], False, ["c", "late"])


def test_the_blocking_time_of_commands():
    for line, seconds in {
        "blpop a b 1.5": 1.5, "blmpop 0 1 a LEFT": math.inf, "qwait q 2000 7": 2, "once 1 2 BLPOP a 3": 3, "blpop a never": 0, "set BLOCK 5": 0,
        "xreadgroup GROUP block 1 NOACK block 4000 STREAMS s >": 4, "xread STREAMS BLOCK 0": 0, "qpop q 1 GROUP BLOCK BLOCK 5000": 5,
    }.items():
        assert block_seconds(line.split()[0], line.split()) == seconds, line


def test_an_endless_wait_leaves_a_stalled_node_for_a_discovered_one(cluster):
    leader = cluster.leader()
    stalled = cluster.others(leader)[0]

    async def main():
        flavors = [Flavor(is_async, stalled.port) for is_async in (False, True)]
        # The last two have no timeout, and depend on the detection by the others.
        clients = [(run, run.package.connect(f"redis://127.0.0.1:{stalled.port}", socket_timeout=timeout)) for timeout in (2, None) for run in flavors]
        reads = asyncio.gather(*(run(db.xread, {"news": 0}, block=0) for run, db in clients))
        await until(lambda: blocked(stalled) == len(clients) or reads.done())
        stalled.stop()
        try:
            leader.call("XADD", "news", "*", "n", 1)
            assert all(await asyncio.wait_for(reads, PATIENCE))
        finally:
            stalled.cont()

    asyncio.run(main())


def test_discovered_addresses_rank_last_and_must_belong_to_the_cluster():
    given, other = ("given.invalid", 1), ("other.invalid", 2)
    nodes = Nodes([given], discover=True)
    assert nodes.learn(given, "a 192.0.2.1:1@9 myself,master\nb 127.0.0.1:3@9 slave\nc 192.0.2.2:2@9,other.invalid slave\n")
    nodes.rotate(given)
    assert nodes.current == given
    nodes.fail(given)
    assert nodes.current == other and not nodes.learn(other, "z 192.0.2.2:2@9 myself,master\n")
    nodes.fail(other)
    assert nodes.current == given


@both
async def test_a_plain_client_with_only_the_commands_for_single_jobs(run, package, db):
    run.node.call("ACL", "SETUSER", "few", "reset", "on", ">secret", "~*", "+@connection", "+qadd", "+qpop", "+qcomplete", "+qinfo", "+extend", "+release")
    plain = (redis.asyncio if run.is_async else redis).Redis(host="127.0.0.1", port=run.node.port, username="few", password="secret", protocol=2)
    queue = package.Queue(plain, "q")
    async with run.working(queue, double):
        assert await run(queue.result, await run(queue.add, 4, delay=0.05)) == 8


def test_a_lock_is_renewed_elsewhere_before_the_socket_timeout(cluster):
    leader = cluster.leader()
    stalled = cluster.others(leader)[0]
    with quorate.Lock(quorate.connect(f"127.0.0.1:{stalled.port}", socket_timeout=3600), "lock", ttl=1) as lock:
        # The test does not depend on how long the detection takes.
        leader.call("EXTEND", "lock", lock.token, 3_600_000)
        stalled.stop()
        try:
            eventually(lambda: not lock.is_held, "a renewal is overdue")
            eventually(lambda: lock.is_held, "another node renews the lock")
        finally:
            stalled.cont()
