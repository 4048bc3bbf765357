"""Each form that a user of redis-py may write on the transaction of a job, a subscriber or a lock either works or raises an error."""

import asyncio
import subprocess
import textwrap
from types import ModuleType
from typing import Any

import pytest
import redis
from support.cluster import PATIENCE, REPOSITORY, Node
from test_python_package import both, quorate
from test_wrappers import node, relay, shared  # noqa: F401

INCREMENT = "return redis.call('INCR', KEYS[1])"

# The body of a handler, and the value of the key `k` after the commit. The synchronous handlers lack the words `async` and `await`.
WORKING = {
    "t.set(k, len(t.delete(k).set(k, 0)))": 2,
    "t.incr(k)": 1,
    "await t.incr(k).incr(k)": 2,
    "return t.incr(k) and None": 1,
    "return t.sadd(k + 's', 1).incr(k).hset(k + 'h', 'a', 1)": 1,
    "t.get(k).incr(k)": 1,
    "assert t and len(t) == 0\nt.incr(k)\nassert len(t) == 1": 1,
    "async with t as block:\n  block.incr(k)": 1,
    "t.incr(k)\nasync with t:\n  t.incr(k)\n  async with t:\n    t.incr(k)\nt.incr(k)": 4,
    "t.incr(k)\ntry:\n  async with t:\n    t.incrby(k, 10)\n    raise KeyError\nexcept KeyError:\n  t.incr(k)": 2,
    "t.incr(k)\nawait t.close()": 1,
    "t.incrby(k, 10)\nawait t.reset()\nt.incr(k)": 1,
    "t.multi()\nt.incr(k)": 1,
    "t.json().set(k + 'j', '$', {})\nt.incr(k)": 1,
    "t.select(1).set(k, 9).select(0).incr(k)": 1,
    "await t.register_script(INCREMENT)([k])": 1,
    "db.register_script(INCREMENT)([k], client=t)": 1,
    "plain.register_script(INCREMENT)([k], client=t)": 1,
    "await plain.register_script(INCREMENT)(keys=[k], client=t)": 1,
    "redis.asyncio.Redis().register_script(INCREMENT)([k], client=t)": 1,
    "await t.lpop(k + 'l')\nreturn await t.incr(k)": 1,
    "t = t.incr(k)\nt = t.incr(k)\nt.json().set(k + 'j', '$', {})": 2,
    "try:\n  async with t:\n    t.multi()\n    t.incrby(k, 10)\n    raise KeyError\nexcept KeyError:\n  t.multi()\n  t.incr(k)": 1,
}
CONCURRENT = {
    "await asyncio.gather(t.incr(k), t.incr(k), plain.register_script(INCREMENT)([k], client=t))": 3,
    "await asyncio.create_task(plain.register_script(INCREMENT)([k], client=t))": 1,
    "async def add():\n  t.incr(k)\nt.incr(k)\ntry:\n  async with t:\n    await asyncio.create_task(add())\n    1 / 0\nexcept Exception:\n  pass": 1,
}
WATCHING = {
    "async with t:\n  await t.watch(k)\n  n = int(await t.get(k) or 0)\n  t.multi()\n  t.set(k, n + 3)": 3,
    "await t.watch(k)\nassert await t.eval('return 7', 0) == 7\nawait t.unwatch()\nt.incr(k)": 1,
    "for n in (0, 1):\n  try:\n    async with t:\n      await t.watch(k)\n      t.multi()\n      t.incrby(k, 1 // n)\n  except ZeroDivisionError:\n    pass": 1,
}
# The body of a handler, and a part of its error. None of its commands takes effect.
REFUSED = {
    "t.incr(k).execute()": "do not execute",
    "try:\n  async with t:\n    t.incr(k).execute()\nexcept Exception:\n  pass": "do not execute",
    "try:\n  t.incr(k).execute()\nexcept Exception:\n  await t.reset()": "do not execute",
    "t.set(k, len(t.set(k, 0, get=True)))": "no reply",
    "t.incr(k).discard()": "not available",
    "t.incr(k).execute_command('EXEC')": "cannot contain EXEC",
    "t.incr(k).execute_command(b'discard')": "cannot contain DISCARD",
    "t.pipeline().incr(k)": "not available",
    "t.json().pipeline().incr(k)": "not available",
    "t.ft().pipeline().incr(k)": "not available",
    "t.transaction(lambda pipeline: pipeline.incr(k))": "not available",
    "t.lock(k)": "not available",
    "t.immediate_execute_command('INCR', k)": "not available",
    "t.incr(k).select(1)": "SELECT",
    "await t.watch(k)\nawait t.incr(k)": "call multi()",
    "await t.watch(k)\nawait t.xgroup_create(k, 'g', mkstream=True)": "call multi()",
    "await t.watch(k)\nawait t.json().set(k, '$', 1)": "call multi()",
    "await t.watch(k)\nawait t.eval(INCREMENT, 1, k)": "read-only",
    "if await t.exists(k):\n  t.incr(k)": "no reply",
    "if t.set(k, 1, nx=True):\n  pass": "no reply",
    "if t.incr(k) == 1:\n  pass": "no reply",
    "t.set(k, len(t.lrange(k, 0, -1)))": "no reply",
    "t.set(k, f'{t.get(k)}')": "no reply",
    "t.set(k, t.hgetall(k)['a'])": "no reply",
    "for member in t.smembers(k):\n  t.incr(k)": "no reply",
    "return t.incr(k).get(k)": "no reply",
}
# Uses of the return value `n` of a command as its reply.
USES = [
    "t.set(f'{k}:{n}', 1)",
    "t.set(k, f'{n:>5}')",
    "t.set(k, '%s' % n)",
    "t.set(k, '%r' % n)",
    "t.set(k, str([n]))",
    "t.set(k, n)",
    "t.hset(k + 'h', mapping={'id': n})",
    "t.set(k, int(n))",
    "t.set(k, {1: 2}.get(n, 0))",
    "t.set(k, int(n != t.incr(k)))",
    "n['field'] = 1",
]
MISUSED_REPLIES = {f"n = await t.incr(k)\n{use}": "no reply" for use in USES} | {
    "if not t.incrby(k, -1):\n  pass": "no reply",
    "t.incr(k)\nif await t.lpop(k + 'l'):\n  pass": "no reply",
    "v = await t.get(k)\nt.set(k, v)": "no reply",
}
AWAITED_READS = {
    "if await t.get(k) is None:\n  t.incr(k)": "no reply",
    "t.incr(k)\nif await t.getbit(k, 0) is None:\n  pass": "no reply",
}
INTERLEAVED = {
    "async def add(n):\n  async with t:\n    t.incr(k)\n    await asyncio.sleep(0)\n    1 / n\n"
    "await asyncio.gather(add(0), add(1), return_exceptions=True)": "another task",
    "async def add():\n  t.incr(k)\n  await asyncio.sleep(0)\n  t.incr(k)\n"
    "try:\n  async with t:\n    task = asyncio.create_task(add())\n    await asyncio.sleep(0)\n    1 / 0\n"
    "except ZeroDivisionError:\n  await asyncio.wait([task])": "after its `with` block failed",
}
UNAWAITED = {
    "t.watch(k)\nt.multi()\nt.incr(k)": "WATCH was not awaited",
    "await t.watch(k)\nt.incr(k)": "INCRBY was not awaited",
    "t.incr(k).json().set_file(k + 'j', '$', 'document.json')": "SET_FILE was not awaited",
}


def compile_form(form, is_async, db):
    """Returns a function of a transaction and a key."""
    source = f"async def form(t, k):\n{textwrap.indent(form, '  ')}"
    # It only registers scripts, and never connects.
    plain = (redis.asyncio if is_async else redis).Redis()
    scope = {"db": db, "plain": plain, "INCREMENT": INCREMENT, "asyncio": asyncio, "redis": redis}
    exec(source if is_async else source.replace("async ", "").replace("await ", ""), scope)
    return scope["form"]


def refused_forms(run):
    return REFUSED | MISUSED_REPLIES | (UNAWAITED | AWAITED_READS | INTERLEAVED if run.is_async else {})


async def check_jobs(run, package, db, working, **options):
    forms = working | refused_forms(run)
    functions = [compile_form(form, run.is_async, db) for form in forms]
    queue = package.Queue(db, "q")
    await run(queue.add_many, [package.NewJob(n, id=f"k{n}", tries=1) for n in range(len(forms))])

    worker = queue.worker(lambda job: functions[job.data](job.transaction, job.id), **options).start()
    try:
        for n, (form, expected) in enumerate(forms.items()):
            try:
                outcome = await run(queue.result, f"k{n}"), int(await run(db.get, f"k{n}") or 0)
                assert outcome == (None, expected), form
            except quorate.JobFailed as error:
                assert str(expected) in error.reason and form not in working and not await run(db.exists, f"k{n}"), form
    finally:
        await run(worker.stop, PATIENCE)


never_awaited = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")


@never_awaited
@both
async def test_the_forms_in_a_job(run, package, db):
    await check_jobs(run, package, db, WORKING | WATCHING | (CONCURRENT if run.is_async else {}))


@pytest.mark.extended
@never_awaited
@both
async def test_the_forms_in_a_child_process(run, package, db):
    await check_jobs(run, package, db, WORKING, processes=True)


@pytest.mark.extended
@never_awaited
@both
async def test_the_forms_in_a_subscriber(run, package, db):
    await run(db.xadd, "stream", {"a": 1})
    for n, (form, expected) in enumerate((WORKING | WATCHING | refused_forms(run)).items()):
        subscriber, function, key = package.Subscriber(db, "stream", f"s{n}"), compile_form(form, run.is_async, db), f"k{n}"
        # A subscriber ignores the return value.
        if form.startswith("return") and form in REFUSED:
            continue
        try:
            await run(subscriber.poll, lambda batch, function=function, key=key: function(batch.transaction, key))
            assert int(await run(db.get, key) or 0) == expected and not await run(subscriber.poll, print), form
        except (TypeError, redis.ResponseError) as error:
            assert form not in WORKING | WATCHING and expected in str(error), form
            assert not await run(db.exists, key) and await run(subscriber.poll, lambda batch: None), form


@pytest.mark.extended_except("sync")
@both
async def test_a_transaction_refuses_commands_after_its_end(run, package, db):
    queue, kept = package.Queue(db, "q"), []

    async def keep(job):
        kept.append(job)
        if job.data:
            job.transaction.incr("n")

    async with run.working(queue, keep):
        for opens_transaction in (False, True):
            await run(queue.result, await run(queue.add, opens_transaction))
    await run(db.xadd, "stream", {"a": 1})
    await run(package.Subscriber(db, "stream", "s").poll, kept.append)
    async with run.enter(package.Lock(db, "lock")) as lock, run.enter(lock.transaction()) as of_lock:
        pass

    for transaction in (*(each.transaction for each in kept), of_lock):
        with pytest.raises(RuntimeError, match="has ended"):
            transaction.incr("n")
    assert (len(kept), await run(db.get, "n")) == (3, "1")


@both
async def test_every_write_in_the_transaction_of_a_lock_is_fenced(run, package, db):
    lock = package.Lock(db, "lock")
    await run(lock.acquire)
    async with run.enter(lock.transaction()) as transaction:
        assert await run(transaction.incr("n").get("n").execute) == [1, "1"]
        async with run.enter(transaction):
            transaction.incr("n")
    assert await run(db.get, "n") == "2"

    await run(db.delete, "lock")
    forms = {
        "await t.incr(k).execute()": quorate.LockLost,
        "await t.watch(k)\nt.multi()\nt.incr(k)": quorate.LockLost,
        "await t.watch(k)\nawait t.incr(k)": TypeError,
    }
    for form, error in forms.items():
        with pytest.raises(error):
            async with run.enter(lock.transaction()) as transaction:
                await run(compile_form(form, run.is_async, db), transaction, "n")
    assert await run(db.get, "n") == "2"


@both
async def test_the_transaction_of_a_lock_has_replies_only_from_execute(run: Any, package: ModuleType, db: Any) -> None:
    async def commit(form: str) -> Any:
        async with run.enter(lock.transaction()) as transaction:
            return await run(compile_form(form, run.is_async, db), transaction, "k")

    async with run.enter(package.Lock(db, "lock")) as lock:
        for form in MISUSED_REPLIES | (AWAITED_READS if run.is_async else {}):
            with pytest.raises(TypeError, match="no reply"):
                await commit(form)
        assert not await run(db.exists, "k")

        assert await commit("await t.incr(k)\nawait t.get(k)\nreturn await t.execute()") == [1, "1"]
        await commit("t.incr(k)\ntry:\n  async with t:\n    await t.execute()\n    t.incr(k)\n    raise KeyError\nexcept KeyError:\n  pass")
        assert await run(db.get, "k") == "2"


@both
async def test_watch_outlasts_a_failed_block(run: Any, package: ModuleType, db: Any) -> None:
    failed_block = "try:\n  async with t:\n    {}\n    raise KeyError\nexcept KeyError:\n  pass\n".format
    starts = [
        "await t.watch(k)\n" + failed_block("pass") + "assert await t.get(k) is None\nt.multi()",
        "await t.watch(k)\nt.multi()\n" + failed_block("t.incrby(k, 10)"),
        "await t.watch(k)\n" + failed_block("t.multi(); t.incrby(k, 10)") + "t.multi()",
        failed_block("await t.watch(k)"),
    ]
    # Each form runs with and without a change of the watched key.
    forms = [f"{start}\nt.incr(k)\nif {conflicts}:\n  await db.set(k, 5)" for start in starts for conflicts in (False, True)]
    functions = [compile_form(form, run.is_async, db) for form in forms]
    queue = package.Queue(db, "q")

    worker = queue.worker(lambda job: functions[job.data](job.transaction, job.id)).start()
    try:
        for n, form in enumerate(forms):
            handle = await run(queue.submit, n, id=f"k{n}", tries=1)
            if "if True" in form:
                with pytest.raises(quorate.JobFailed, match="Watched"):
                    await run(handle.result)
            else:
                await run(handle.result)
            assert await run(db.get, f"k{n}") == ("5" if "if True" in form else "1"), form
    finally:
        await run(worker.stop, PATIENCE)


@both
async def test_only_an_id_names_a_job(run: Any, package: ModuleType, db: Any) -> None:
    queue = package.Queue(db, "q")
    handle = await run(queue.submit, None)
    for after in ([handle], [None], [[handle.uid]], handle, handle.uid, handle.uid.encode()):
        with pytest.raises((TypeError, redis.DataError)):
            await run(queue.add, None, after=after)
    for method in (queue.job, queue.result, queue.cancel, queue.retry):
        with pytest.raises((TypeError, redis.DataError)):
            await run(method, handle)
    assert await run(queue.cancel, "*") == 1


def test_both_packages_know_the_reads_of_the_server(node: Node) -> None:  # noqa: F811
    flagged = {name.decode().lower() for name, _, flags, *_ in node.call("COMMAND") if "readonly" in str(flags)}
    program = "console.log(...require('./clients/javascript/lib/reads.cjs').READS)"
    of_node = set(subprocess.check_output(["node", "-e", program], cwd=REPOSITORY, text=True).split())
    assert quorate._core.reads.READS == of_node == flagged - {"touch", "eval_ro", "evalsha_ro", "fcall_ro"}


@pytest.mark.extended
@never_awaited
@both
async def test_a_plain_client_gets_the_same_transaction(run, package, db):
    plain = (redis.asyncio if run.is_async else redis).Redis(host="127.0.0.1", port=run.node.port, protocol=2)
    await check_jobs(run, package, plain, WATCHING)
    await run(plain.aclose if run.is_async else plain.close)
