"""The transaction that the application fills for a job, a batch of a subscriber or a lock.

The application gets a guard, never the pipeline that is committed. A guard has the class of that pipeline, because redis-py checks for it,
but it holds no commands and no connection. Each of its commands passes through `Recording.add`. The rest of the pipeline's interface is
refused, unless this module lists it.
"""

from __future__ import annotations

import functools
import inspect
import os
import re
from collections.abc import Callable, Generator, Sequence
from typing import Any, NoReturn, Self

import redis

from .client import Client
from .protocol import name_of, text, words
from .runtime import Steps

# These would end the transaction before its acknowledgement, or take over its connection.
_CONTROL_COMMANDS = {"multi", "exec", "discard", "reset", "quit", "monitor", "subscribe", "psubscribe", "ssubscribe"}
_READ_ONLY_FORMS = {"eval": "EVAL_RO", "evalsha": "EVALSHA_RO", "fcall": "FCALL_RO"}
# The reply to these is no condition, so `transaction.incr(key) and None` is no mistake.
_UNCONDITIONAL = {"incr", "incrby", "hincrby", "mset", "setex", "psetex", "lpush", "rpush", "xadd", "unwatch"}
_SET_CONDITIONS = {"NX", "XX", "GET", "IFEQ", "IFNE", "IFDEQ", "IFDNE"}
# The common reads. A handler that awaits or returns one of them expects its reply.
_READS = re.compile(
    r"(m|h|hm|json\.m?)?get|hgetall|h?exists|p?ttl|type|(h|l|x|str)len|h?keys|hvals|lrange|lindex|smembers|sm?ismember|[sz]card|zm?score|zcount"
    r"|z(rev)?ran(k|ge|geby.*)|x(rev)?range|qinfo"
)
# The methods of redis-py's client and pipeline, other than commands, that a guard inherits.
_INHERITED = {"get_encoder", "get_connection_kwargs", "set_response_callback"}


class Misuse(TypeError):
    """A use of a transaction that would lose its commands, or commit them apart from the acknowledgement."""


class Recording:
    """Collects the commands of the application in `pipeline`, until `close`."""

    def __init__(self, client: Client, execute: Callable[[Any, bool], Steps[list[Any]]] | None = None) -> None:
        """`execute` commits the pipeline at the application's request. Without it, the application never sees a reply."""
        self.client, self.pipeline, self.execute = client, client.db.pipeline(), execute
        self._is_closed = False
        self._pid = os.getpid()
        self._unawaited: list[str] = []
        # For each open `with` block, the number of commands before it.
        self._blocks: list[int] = []
        self._misuse: Misuse | None = None

    def guard(self, reply_to: str | None = None) -> Any:
        """With `reply_to`, the guard stands in place of the reply to that command."""
        guard: Any = object.__new__(_guard_class(self.pipeline.__class__))
        guard._recording, guard._reply_to = self, reply_to
        return guard

    def close(self) -> None:
        self._is_closed = True

    def check_open(self) -> None:
        if self._is_closed:
            raise RuntimeError("this transaction has ended: add its commands before the handler returns or the block of the lock ends")
        if self._pid != os.getpid():
            raise RuntimeError("this transaction belongs to another process")

    def check_complete(self) -> None:
        """Raises an error if a commit would not do what the application has written."""
        if self._misuse:
            raise self._misuse
        if self._unawaited:
            raise Misuse(f"{self._unawaited[0].upper()} was not awaited: await WATCH, and each command between it and multi()")

        selected = [text(words(args)[-1]) for args, _ in getattr(self.pipeline, "command_stack", ()) if name_of(args) == "select"]
        if selected and int(selected[-1]) != int(self.client.db.get_connection_kwargs().get("db", 0)):
            raise Misuse("a transaction with SELECT must end in the database of its client")

    def add(self, guard: Guard, args: Sequence[Any], options: dict[str, Any]) -> Any:
        self.check_open()
        name, pipeline = name_of(args), self.pipeline
        if name in _CONTROL_COMMANDS:
            raise Misuse(f"this transaction cannot contain {name.upper()}")
        if name == "watch" and pipeline.explicit_transaction:
            raise redis.RedisError("WATCH must come before multi()")

        if name == "watch" or (getattr(pipeline, "watching", False) and not pipeline.explicit_transaction):
            self._unawaited.append(name)
            return self.client.runtime.drive(self._send_now(name, args, options))

        pipeline.execute_command(*args, **options)
        if not _is_unconditional(name, args):
            return self.guard(name)
        return guard if guard._reply_to is None else self.guard()

    async def _send_now(self, name: str, args: Sequence[Any], options: dict[str, Any]) -> Any:
        """Between WATCH and multi(), redis-py sends each command at once. A write would take effect outside the transaction."""
        self._unawaited.remove(name)
        self.check_open()
        if name == "watch":
            # redis-py recognizes only this spelling.
            args = ["WATCH", *words(args)[1:]]
        elif name in _READ_ONLY_FORMS:
            args = [_READ_ONLY_FORMS[name], *args[1:]]
        elif await self.client.is_write(args):
            raise Misuse(f"{name.upper()} would take effect outside the transaction: after watch(), call multi() before the first write")
        return await self.client.runtime.request(self.pipeline.execute_command(*args, **options))

    def reset(self) -> Any:
        """Discards the commands at once, because an asyncio handler may not await the end of WATCH."""
        self.check_open()
        self.pipeline.command_stack = []
        self._blocks = [0] * len(self._blocks)
        return self.pipeline.reset()

    def enter_block(self) -> None:
        self.check_open()
        self._blocks.append(len(self.pipeline))

    async def exit_block(self, error: BaseException | None) -> None:
        """The commands of a block stay for the commit, unless the block has raised an exception."""
        start = self._blocks.pop()
        if error is None or self._is_closed:
            return
        # A handler that catches this error must not complete without the commands of the block.
        if isinstance(error, Misuse):
            self._misuse = error
        if start == 0:
            await self.client.runtime.resolve(self.pipeline.reset())
        else:
            del self.pipeline.command_stack[start:]


def _is_unconditional(name: str, args: Sequence[Any]) -> bool:
    if name == "set":
        return not any(isinstance(word, str | bytes) and text(word).upper() in _SET_CONDITIONS for word in args[3:])
    return name in _UNCONDITIONAL


def result_of(returned: Any) -> Any:
    """A handler such as `lambda job: job.transaction.incr(key)` has no result."""
    if not isinstance(returned, Guard):
        return returned
    returned._refuse_if_read()
    return None


class Guard:
    """A mixin for a pipeline class."""

    _recording: Recording
    _reply_to: str | None

    def __getattr__(self, name: str) -> Any:
        if name == "_recording":
            raise AttributeError(name)
        return getattr(self._recording.pipeline, name)

    def __del__(self) -> None:
        """That of redis-py would discard the commands."""

    # Commands

    def execute_command(self, *args: Any, **options: Any) -> Any:
        return self._recording.add(self, args, options)

    pipeline_execute_command = execute_command

    def watch(self, *names: Any) -> Any:
        return self.execute_command("WATCH", *names)

    def unwatch(self) -> Any:
        self._recording.check_open()
        return self._recording.pipeline.unwatch()

    def multi(self) -> None:
        self._recording.check_open()
        self._recording.pipeline.multi()

    def reset(self) -> Any:
        return self._recording.reset()

    def execute(self, raise_on_error: bool = True) -> Any:
        recording = self._recording
        recording.check_open()
        if recording.execute is None:
            raise Misuse("do not execute this transaction: it is committed when the handler returns")
        recording.check_complete()
        return recording.client.runtime.drive(recording.execute(recording.pipeline, raise_on_error))

    def json(self, *args: Any, **options: Any) -> Any:
        return self._command_group("json", args, options)

    def ft(self, *args: Any, **options: Any) -> Any:
        return self._command_group("ft", args, options)

    def ts(self, *args: Any, **options: Any) -> Any:
        return self._command_group("ts", args, options)

    def _command_group(self, name: str, args: Any, options: Any) -> Any:
        group = getattr(super(), name)(*args, **options)
        group.pipeline = _refusal("pipeline")
        return group

    # A queued command has no reply yet. In its place, the application gets a guard on which it can chain further commands.

    def _refuse_reply(self) -> NoReturn:
        command = self._reply_to.upper() if self._reply_to else "a command"
        raise Misuse(f"{command} has no reply until its transaction commits: read with the client, or between watch() and multi()")

    def _refuse_if_reply(self) -> None:
        if self._reply_to is not None:
            self._refuse_reply()

    def _refuse_if_read(self) -> None:
        if self._recording.execute is None and _READS.fullmatch(self._reply_to or ""):
            self._refuse_reply()

    def __bool__(self) -> bool:
        self._refuse_if_reply()
        return True

    def __len__(self) -> int:
        self._refuse_if_reply()
        return len(self._recording.pipeline)

    def __str__(self) -> str:
        self._refuse_if_reply()
        return repr(self)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Guard):
            return self._recording is other._recording
        if isinstance(other, bytes | str | int | float):
            self._refuse_reply()
        self._refuse_if_reply()
        return False

    def __hash__(self) -> int:
        return id(self._recording)

    def __iter__(self) -> NoReturn:
        self._refuse_reply()

    def __getitem__(self, key: Any) -> Any:
        self._refuse_if_reply()
        if isinstance(value := super().__getitem__(key), Guard):  # type: ignore[misc]
            value._refuse_reply()
        return value


class _ThreadGuard(Guard):
    def __enter__(self) -> Self:
        self._recording.enter_block()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._recording.client.runtime.drive(self._recording.exit_block(error))

    def close(self) -> None:
        """The commands stay for the commit, which also returns the connection."""


class _AsyncioGuard(Guard):
    async def __aenter__(self) -> Self:
        self._recording.enter_block()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self._recording.exit_block(error)

    def __await__(self) -> Generator[Any, None, Self]:
        self._refuse_if_read()
        yield from ()
        return self

    async def aclose(self) -> None:
        """The commands stay for the commit, which also returns the connection."""

    close = aclose

    def register_script(self, script: Any) -> AsyncioScript:
        return AsyncioScript(self, script)  # type: ignore[arg-type]


class AsyncioScript(redis.commands.core.AsyncScript):
    """Like any other command, a script joins a guarded transaction whether or not its call is awaited."""

    def __call__(self, keys: Any = None, args: Any = None, client: Any = None) -> Any:
        target: Any = self.registered_client if client is None else client
        if not isinstance(target, Guard):
            return super().__call__(keys, args, client)
        keys = tuple(keys or ())
        return target.execute_command("EVAL", self.script, len(keys), *keys, *(args or ()))


def _refusal(name: str) -> Callable[..., NoReturn]:
    def refuse(*_: object, **__: object) -> NoReturn:
        raise Misuse(f"{name}() is not available on this transaction")

    return refuse


@functools.cache
def _guard_class(pipeline_class: type) -> type:
    is_asyncio = hasattr(pipeline_class, "__aenter__")
    mixin = _AsyncioGuard if is_asyncio else _ThreadGuard
    library = redis.asyncio.client if is_asyncio else redis.client

    methods = {name for base in (library.Redis, library.Pipeline) for name, value in vars(base).items() if inspect.isfunction(value)}
    refused = {name for name in methods - _INHERITED if not name.startswith("_") and not hasattr(mixin, name)} | {"discard"}
    return type("Transaction", (mixin, pipeline_class), {name: _refusal(name) for name in refused})
