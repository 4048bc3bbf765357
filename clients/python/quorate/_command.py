"""The worker command, which serves the queues of a module."""

import argparse
import asyncio
import importlib
import logging
import os
import signal
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NoReturn

from ._core.protocol import log
from ._core.queue import BaseQueue, BaseTask
from ._process import signals
from .worker import Worker


def _fail(message: str) -> NoReturn:
    print(f"quorate-worker: {' '.join(message.split())}", file=sys.stderr)
    sys.exit(2)


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        _fail(message)


def _parse(arguments: Sequence[str] | None) -> dict[str, Any]:
    parser = _Parser(prog="quorate-worker", description="Runs the tasks of the queues in a module until SIGTERM or SIGINT.", allow_abbrev=False)
    add = parser.add_argument
    add("module", metavar="MODULE", help="a module such as shop.tasks, or a file")
    add("--queues", metavar="A,B", help="the queues to serve (default: all that have tasks)")
    add("--concurrency", metavar="N", type=int, default=1, help="handlers that run at the same time, per queue (default: 1)")
    add("--processes", action="store_true", help="run handlers in child processes")
    add("--time-limit", metavar="S", type=float, help="seconds after which an attempt fails (default: no limit)")
    add("--visibility-timeout", metavar="S", type=float, default=30, help="seconds after which the jobs of a crashed worker return (default: 30)")
    add("--shutdown-timeout", metavar="S", type=float, help="seconds to wait for running jobs after a signal (default: no limit)")
    options = parser.parse_args(arguments)
    if not (options.shutdown_timeout or 0) >= 0:
        _fail("--shutdown-timeout must not be negative")
    return vars(options)


def _load(module: str) -> list[Any]:
    """The queues with tasks that a module exposes, directly or through a task."""
    name = module
    sys.path.insert(0, os.getcwd())
    if (path := Path(module)).suffix == ".py" and path.is_file():
        sys.path.insert(0, str(path.resolve().parent))
        name = path.stem
    if not name or name.startswith("."):
        _fail(f"cannot find the module {module}")
    try:
        values = list(vars(importlib.import_module(name)).values())
    except ModuleNotFoundError as error:
        _fail(f"cannot import {module}: {error}")
    # `isinstance` would evaluate the lazy proxies of web frameworks.
    queues = (value._queue if issubclass(type(value), BaseTask) else value for value in values)
    return list(dict.fromkeys(queue for queue in queues if issubclass(type(queue), BaseQueue) and queue._tasks))


def _select(module: str, names: str | None) -> list[Any]:
    if not (queues := _load(module)):
        _fail(f"{module} has no queue with tasks")
    if names is not None:
        wanted = {name.strip() for name in names.split(",")}
        if missing := wanted - {queue.name for queue in queues}:
            _fail(f"{module} has no queue with tasks named {', '.join(map(repr, sorted(missing)))}")
        queues = [queue for queue in queues if queue.name in wanted]
    # Each of the two workers would fail the jobs of the other.
    if len({(id(queue.db), queue.name) for queue in queues}) < len(queues):
        _fail(f"{module} has two Queue objects for one queue: register its tasks with one of them")
    return queues


async def _serve(workers: list[Any], timeout: float | None) -> bool:
    """Returns False if a worker has stopped without a signal."""
    with signals.listen() as listener:
        for each in workers:
            each.start()
        log.info("serving %s", ", ".join(each.queue for each in workers))
        while not listener.is_signalled and not any(each._stopping.is_set() for each in workers):
            await asyncio.sleep(signals.POLL_SECONDS)
    log.info("waiting for running jobs")
    with ThreadPoolExecutor(len(workers)) as threads:
        await asyncio.gather(*(asyncio.wrap_future(threads.submit(each.stop, timeout)) if isinstance(each, Worker) else each.stop(timeout) for each in workers))
    return listener.is_signalled


def worker(arguments: Sequence[str] | None = None) -> None:
    options = _parse(arguments)
    queues, timeout = _select(options.pop("module"), options.pop("queues")), options.pop("shutdown_timeout")
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    try:
        workers = [queue.worker(**options) for queue in queues]
        # Before any worker has threads.
        for each in workers:
            each._fork()
    except ValueError as error:
        _fail(str(error))
    # A second SIGINT ends the process at once, as a second SIGTERM does.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    sys.exit(0 if asyncio.run(_serve(workers, timeout)) else 1)


def main() -> None:
    if sys.argv[1:] in (["-h"], ["--help"]):
        worker(["--help"])
    if sys.argv[1:2] != ["worker"]:
        _fail("usage: python -m quorate worker MODULE [OPTION ...]")
    worker(sys.argv[2:])
