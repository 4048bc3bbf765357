"""Calls the API of a package for a test: producer.py MODULE. producer.mjs does the same for Node.js.

Each input line is `[target, method, arguments, options]`, and each output line is `{"value": …}` or `{"error": …}`. A target is a name in
the application, the UID of a submitted job, or "producer" for the methods of `Producer`.
"""

import asyncio
import importlib
import inspect
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import quorate
import quorate.asyncio
from app_environment import PREFIX

app = importlib.import_module(sys.argv[1])
IS_ASYNC = isinstance(app.work, quorate.asyncio.Queue)
JOB_FIELDS = ("id", "uid", "task", "state", "reason", "trace", "attempts", "max_attempts", "inputs", "due")


async def resolve(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


class Producer:
    def add_many(self, jobs: list[dict[str, Any]]) -> Any:
        return app.work.add_many([quorate.NewJob(**job) for job in jobs])

    def results(self, ids: list[str]) -> Any:
        if IS_ASYNC:
            return asyncio.gather(*map(app.work.result, ids))
        with ThreadPoolExecutor(len(ids)) as pool:
            return list(pool.map(app.work.result, ids))

    def cached(self, value: Any, **options: Any) -> Any:
        async def load() -> Any:
            return value

        if IS_ASYNC:
            return quorate.asyncio.cached(app.db, f"{PREFIX}page", ttl=600, **options)(load)()
        return quorate.cached(app.db, f"{PREFIX}page", ttl=600, **options)(lambda: value)()

    async def start_worker(self, **options: Any) -> None:
        await resolve(app.work.worker(**options).start())

    async def start_worker_without_tasks(self, **options: Any) -> None:
        await resolve(type(app.work)(app.db, app.work.name).worker(app.run, **options).start())


targets = vars(app) | {"producer": Producer()}


def encode(value: Any) -> Any:
    if isinstance(value, quorate.JobInfo):
        return {name: getattr(value, name) for name in JOB_FIELDS}
    targets[value.uid] = value
    return value.uid


async def main() -> None:
    while line := await asyncio.to_thread(sys.stdin.readline):
        target, method, arguments, options = json.loads(line)
        try:
            reply = {"value": await resolve(getattr(targets[target], method)(*arguments, **options))}
        except Exception as error:
            reply = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(reply, default=encode), flush=True)


asyncio.run(main())
