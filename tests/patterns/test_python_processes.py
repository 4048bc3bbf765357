"""The Python package in programs of their own: fork, signals and child processes."""

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from support.cluster import PATIENCE, REPOSITORY, eventually
from test_wrappers import node, shared  # noqa: F401

HEAD = """
import asyncio, multiprocessing, os, signal, subprocess, sys, time
sys.path.insert(0, sys.argv[1])
import quorate, quorate.asyncio
db, async_db = quorate.connect(sys.argv[2]), quorate.asyncio.connect(sys.argv[2])
queue = quorate.Queue(db, "q")
"""


@pytest.fixture
def python(node):  # noqa: F811
    """Runs a program, and returns the words that it has printed."""

    def run(code, status=0):
        line = [sys.executable, "-uc", HEAD + textwrap.dedent(code), REPOSITORY / "clients" / "python", f"127.0.0.1:{node.port}"]
        done = subprocess.run(line, capture_output=True, text=True, timeout=2 * PATIENCE, start_new_session=True)
        assert done.returncode == status, done.stderr
        return done.stdout.split()

    return run


def test_a_fork_in_a_running_event_loop_loses_no_write(python):
    assert python("""
        async def count():
            for _ in range(10):
                await asyncio.gather(async_db.incr("n"), async_db.pipeline().incr("n").execute())

        async def main():
            await count()
            waiting = asyncio.create_task(async_db.blpop("list", 0))
            await count()
            children = [multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(count())) for _ in range(2)]
            for child in children:
                child.start()
            await count()
            for child in children:
                child.join()
            db.rpush("list", 7)
            print(int(await async_db.get("n")), int((await waiting)[1]))

        asyncio.run(main())
    """) == ["100", "7"]


@pytest.mark.parametrize("processes", [False, True], ids=["threads", "processes"])
def test_the_children_of_a_handler_can_be_terminated_at_once(python, processes):
    assert python(f"""
        def handle(job):
            os.kill(forked := os.fork() or time.sleep(3600), signal.SIGTERM)
            (started := subprocess.Popen(["sleep", "3600"])).terminate()
            codes = [os.waitstatus_to_exitcode(os.waitpid(forked, 0)[1]), started.wait()]
            # A service manager sends the signal to every process.
            for pid in {{os.getpid(), parent}}:
                os.kill(pid, signal.SIGTERM)
            return codes

        parent, job_id = os.getpid(), queue.add(None)
        queue.worker(handle, processes={processes}).run()
        print(*queue.result(job_id, 0))
    """) == ["-15", "-15"]


def test_one_signal_stops_all_workers_and_restores_the_handler(python):
    assert python("""
        async def main():
            workers = [quorate.asyncio.Queue(async_db, name).worker(lambda job: os.kill(os.getpid(), signal.SIGTERM)) for name in "pqr"]
            runs = asyncio.gather(*(worker.run() for worker in workers))
            await asyncio.sleep(0)
            await workers[0].stop()
            job_id = queue.add(None)
            await runs
            print(queue.job(job_id).state, signal.getsignal(signal.SIGTERM) is print)

        signal.signal(signal.SIGTERM, print)
        asyncio.run(main())
    """) == ["done", "True"]


def test_the_end_of_the_event_loop_fails_a_running_attempt(python):
    assert python("""
        async def main():
            started = asyncio.Event()
            worker = quorate.asyncio.Queue(async_db, "q").worker(lambda job: started.set() or asyncio.sleep(3600))
            asyncio.create_task(worker.run())
            await started.wait()

        job_id = queue.add(None, tries=1)
        asyncio.run(main())
        print(queue.job(job_id).state, queue.job(job_id).attempts)
    """) == ["dead", "1"]


def test_a_child_that_dies_while_idle_costs_no_attempt(python):
    assert python("""
        def handle(job):
            db.register_script("return redis.call('INCR', KEYS[1]) -- in a child")(["n"], client=job.transaction)
            job.transaction.mget([]).zadd("z", {"a": 1}).zrange("z", 0, -1, withscores=True).set("view", memoryview(b"x"))
            return os.getpid(), os.getppid()

        queue.configure(tries=1)
        with queue.worker(handle, processes=True):
            first, second = (queue.result(queue.add(None)) for _ in range(2))
            for pid in first:
                os.kill(pid, signal.SIGKILL)
            print(first == second, first == queue.result(queue.add(None)), int(db.get("n")))
    """) == ["True", "False", "3"]


def test_a_child_that_holds_the_interpreter_lock_ends_with_its_worker(python):
    pids = python("""
        def handle(job):
            import ctypes
            print(os.getpid(), os.getppid(), subprocess.Popen(["sleep", "3600"]).pid)
            os.killpg(parent, signal.SIGKILL)
            ctypes.PyDLL(None).sleep(3600)

        parent = os.getpid()
        queue.add(None)
        queue.worker(handle, processes=True).run()
    """, status=-9)

    def has_ended(pid):
        try:
            return ") Z " in Path(f"/proc/{pid}/stat").read_text()
        except OSError:
            return True

    assert len(pids) == 3
    eventually(lambda: all(map(has_ended, pids)), "the processes end")
