"""Runs handlers in reused child processes."""

import contextlib
import dataclasses
import pickle
from collections.abc import Awaitable, Callable
from socket import socket
from typing import Any

from .._core import nodes
from .._core.client import Client, Transaction
from .._core.handlers import BaseJob, Failure, Handlers, Outcome, Success
from .._core.runtime import Cancel
from .fork_server import Child, ForkServer, flush_output

_LENGTH_BYTES = 8


class ProcessPool:
    """A child gets a job as QPOP has returned it, and the known nodes. It confirms the receipt, runs the handler, and replies with the outcome."""

    def __init__(self, client: Client, handlers: Handlers, make_job: Callable[[Any], BaseJob]) -> None:
        self._client, self._runtime, self._handlers, self._make_job = client, client.runtime, handlers, make_job
        self._idle: list[Child] = []
        self._server = ForkServer(lambda channel: self._runtime.main(self._serve(channel)))

    def start(self, job: BaseJob) -> tuple[Awaitable[Outcome], Cancel]:
        """Returns the outcome, and a function that kills the child until then."""
        running: list[Child] = []

        def kill() -> None:
            with contextlib.suppress(IndexError):
                running.pop().kill()

        return self._run(job, running), kill

    def close(self) -> None:
        self._server.close()
        idle, self._idle = self._idle, []
        for child in idle:
            child.close()

    def _take(self) -> Child:
        with contextlib.suppress(IndexError):
            return self._idle.pop()
        return self._server.fork()

    async def _run(self, job: BaseJob, running: list[Child]) -> Outcome:
        try:
            child = self._take()
        except OSError as error:
            return Failure.postponed(f"could not start a child process: {error}")
        running.append(child)
        has_started = is_reusable = False
        try:
            if job.is_lost:
                child.kill()
            await self._send(child.channel, (job._reply, nodes.discoveries()))
            has_started = await self._receive(child.channel)
            outcome, commands = await self._receive(child.channel)
            # Either this or `kill` gets the child, so a late kill cannot hit the next job.
            with contextlib.suppress(IndexError):
                is_reusable = running.pop() is child
            return Success(outcome.result, Transaction.load(self._client, commands)) if commands else outcome
        except (EOFError, OSError):
            child.kill()
            reason = f"the child process {await self._describe_exit(child)}"
            return Failure(reason) if has_started else Failure.postponed(reason)
        finally:
            if is_reusable:
                self._idle.append(child)
            else:
                child.close()

    async def _describe_exit(self, child: Child) -> str:
        try:
            code = int(await self._runtime.read(child.control, 16))
        except (OSError, ValueError):
            return "has ended"
        return f"was killed by signal {-code}" if code < 0 else f"has exited with code {code}"

    async def _serve(self, channel: socket) -> None:
        self._runtime.forget_connections(self._client.db)
        with contextlib.suppress(EOFError, ConnectionError):
            while True:
                reply, discoveries = await self._receive(channel)
                nodes.inherit(discoveries)
                job = self._make_job(reply)
                await self._send(channel, True)
                outcome = await self._runtime.isolate(self._handlers.run(job))[0]
                flush_output()
                await self._send(channel, self._portable(outcome))

    @staticmethod
    def _portable(outcome: Outcome) -> tuple[Outcome, object]:
        if isinstance(outcome, Success):
            try:
                return Success(outcome.result), outcome.transaction and outcome.transaction.dump()
            except Exception as error:
                outcome = Failure.of(error)
        return dataclasses.replace(outcome, error=None), None

    async def _send(self, channel: socket, message: object) -> None:
        data = pickle.dumps(message)
        await self._runtime.write(channel, len(data).to_bytes(_LENGTH_BYTES) + data)

    async def _receive(self, channel: socket) -> Any:
        return pickle.loads(await self._read(channel, int.from_bytes(await self._read(channel, _LENGTH_BYTES))))

    async def _read(self, channel: socket, count: int) -> bytearray:
        data = bytearray()
        while len(data) < count:
            if not (part := await self._runtime.read(channel, count - len(data))):
                raise EOFError
            data += part
        return data
