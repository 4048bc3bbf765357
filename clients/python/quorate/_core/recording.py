"""The transaction that the application fills for a job, a batch of a subscriber or a lock.

The application gets a guard, never the pipeline that is committed. A guard has the class of that pipeline, because redis-py checks for it,
but it holds no commands and no connection. Each of its commands passes through `Recording.add`. The rest of the pipeline's interface is
refused, unless this module lists it.

A queued command returns a `Placeholder`. The application can chain commands on it, await it, return it or discard it. Any other use raises.
"""

from __future__ import annotations

import contextvars
import dataclasses
import functools
import inspect
import os
from collections.abc import Awaitable, Callable, Generator, Sequence
from typing import Any, NoReturn, Self

import redis

from .client import Client
from .protocol import name_of, text, words
from .reads import READS
from .runtime import Steps

# These would end the transaction before its acknowledgement, or take over its connection.
_CONTROL_COMMANDS = {"multi", "exec", "discard", "reset", "quit", "monitor", "subscribe", "psubscribe", "ssubscribe"}
_READ_ONLY_FORMS = {"eval": "EVAL_RO", "evalsha": "EVALSHA_RO", "fcall": "FCALL_RO"}
# The reply to these is true, so `transaction.lpush(key, 1) and None` is no mistake.
_ALWAYS_TRUE = {"mset", "setex", "psetex", "lpush", "rpush"}
# The reply to these has no length, so `len` of a chain that ends with one means the transaction.
_WITHOUT_LENGTH = {
    "decrby", "del", "expire", "hdel", "hincrby", "hset", "incrby", "lpush", "lrem", "ltrim",
    "mset", "pexpire", "publish", "rpush", "sadd", "setex", "srem", "unlink", "zadd", "zrem",
}
_SET_CONDITIONS = {"NX", "XX", "GET", "IFEQ", "IFNE", "IFDEQ", "IFDNE"}
# The methods of redis-py's client and pipeline, other than commands, that a guard inherits.
_INHERITED = {"get_encoder", "get_connection_kwargs", "set_response_callback"}


class Misuse(TypeError):
    """A use of a transaction that would lose its commands, or commit them apart from the acknowledgement."""


def _no_reply(command: str) -> Misuse:
    return Misuse(f"{command.upper()} has no reply until its transaction commits: read with the client, or between watch() and multi()")


@dataclasses.dataclass(eq=False)
class _Block:
    """An open `with` block, and the state of its transaction at its start."""

    recording: Recording
    length: int
    is_reading: bool
    # A task or thread outside the block has added a command meanwhile.
    is_interleaved: bool = False
    has_failed: bool = False


# The blocks that the running code is within. A task inherits those of its creator.
_entered: contextvars.ContextVar[tuple[_Block, ...]] = contextvars.ContextVar("entered", default=())


class Recording:
    """Collects the commands of the application in `pipeline`, until `close`."""

    def __init__(self, client: Client, execute: Callable[[Any, bool], Steps[list[Any]]] | None = None) -> None:
        """`execute` commits the pipeline at the application's request. Without it, the application never sees a reply."""
        self.client, self.pipeline, self.execute = client, client.db.pipeline(), execute
        self._is_closed = False
        self._pid = os.getpid()
        self._unawaited: list[str] = []
        self._blocks: list[_Block] = []
        self._misuse: Misuse | None = None
        # A failed block has left the transaction empty, so the application may begin again with watch() or multi().
        self._may_start_over = False
        # A read that the application has awaited, and whose reply `execute` has not returned yet.
        self._awaited_read: str | None = None

    def guard(self) -> Any:
        return self._new(_guard_class(self.pipeline.__class__))

    def placeholder(self, command: str, is_true: bool, is_awaited: bool = False) -> Any:
        placeholder = self._new(_placeholder_class(self.pipeline.__class__))
        placeholder._command = command
        placeholder._is_true = is_true
        placeholder._is_awaited = is_awaited
        return placeholder

    def _new(self, guard_class: type) -> Any:
        guard: Any = object.__new__(guard_class)
        guard._recording = self
        return guard

    @property
    def _is_reading(self) -> bool:
        """Between WATCH and multi(), redis-py sends each command at once."""
        return getattr(self.pipeline, "watching", False) and not self.pipeline.explicit_transaction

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
        if self._awaited_read:
            raise _no_reply(self._awaited_read)
        if self._unawaited:
            raise Misuse(f"{self._unawaited[0].upper()} was not awaited: await WATCH, each command between it and multi(), and reads of files")

        selected = [text(words(args)[-1]) for args, _ in getattr(self.pipeline, "command_stack", ()) if name_of(args) == "select"]
        if selected and int(selected[-1]) != int(self.client.db.get_connection_kwargs().get("db", 0)):
            raise Misuse("a transaction with SELECT must end in the database of its client")

    def add(self, args: Sequence[Any], options: dict[str, Any]) -> Any:
        self.check_open()
        for argument in args:
            if isinstance(argument, Placeholder):
                raise _no_reply(argument._command)

        name = name_of(args)
        if name in _CONTROL_COMMANDS:
            raise Misuse(f"this transaction cannot contain {name.upper()}")
        if name == "watch":
            self.start_over()
            if self.pipeline.explicit_transaction:
                raise redis.RedisError("WATCH must come before multi()")

        if name == "watch" or self._is_reading:
            self._unawaited.append(name)
            return self.client.runtime.drive(self._send_now(name, args, options))

        self._check_blocks()
        self.pipeline.execute_command(*args, **options)
        return self.placeholder(name, _has_true_reply(name, args))

    def _check_blocks(self) -> None:
        """A block discards the commands from its start to its end, so concurrent tasks could lose some of theirs."""
        entered = _entered.get()
        if any(block.recording is self and block.has_failed for block in entered):
            self._misuse = Misuse("a task has added a command after its `with` block failed")
            raise self._misuse
        for block in self._blocks:
            block.is_interleaved |= block not in entered

    async def _send_now(self, name: str, args: Sequence[Any], options: dict[str, Any]) -> Any:
        """Sends WATCH or a read. A write would take effect outside the transaction."""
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

    def require_await(self, method: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        """Wraps a coroutine function of redis-py that queues its commands only when it is awaited."""

        async def run(*args: Any, **options: Any) -> Any:
            try:
                return await method(*args, **options)
            finally:
                self._unawaited.remove(method.__name__)

        def call(*args: Any, **options: Any) -> Awaitable[Any]:
            self._unawaited.append(method.__name__)
            return run(*args, **options)

        return call

    def expect_reply(self, command: str) -> None:
        """The application awaits or returns a command. For a read, only a later `execute` can give that a purpose."""
        if command not in READS:
            return
        if self.execute is None:
            raise _no_reply(command)
        self._awaited_read = command

    def execute_now(self, raise_on_error: bool) -> Any:
        self.check_open()
        if self.execute is None:
            # Code that catches this error often resets the pipeline, which would complete the job without its commands.
            self._misuse = Misuse("do not execute this transaction: it is committed when the handler returns")
            raise self._misuse
        self._awaited_read = None
        self.check_complete()

        self._restart_blocks()
        return self.client.runtime.drive(self.execute(self.pipeline, raise_on_error))

    def reset(self) -> Any:
        """Discards the commands at once, because an asyncio handler may not await the end of WATCH."""
        self.check_open()
        self.pipeline.command_stack = []
        self._restart_blocks()
        return self.pipeline.reset()

    def _restart_blocks(self) -> None:
        """The pipeline is being emptied, so all later commands belong to the open blocks."""
        for block in self._blocks:
            block.length, block.is_reading, block.is_interleaved = 0, False, False

    def enter_block(self) -> None:
        self.check_open()
        block = _Block(self, len(self.pipeline), self._is_reading)
        self._blocks.append(block)
        _entered.set((*_entered.get(), block))

    def exit_block(self, error: BaseException | None) -> None:
        """An exception discards the commands of a block. WATCH stays, because later writes may depend on what the handler has read."""
        start = next((block for block in reversed(self._blocks) if block in _entered.get()), self._blocks[-1])
        self._blocks.remove(start)
        _entered.set(tuple(block for block in _entered.get() if block is not start))
        if error is None or self._is_closed:
            return
        start.has_failed = True
        # A handler that catches this error must not complete without the commands of the block.
        if isinstance(error, Misuse):
            self._misuse = error
        elif start.is_interleaved:
            self._misuse = Misuse("a `with` block has failed while another task or thread added commands to its transaction")
        del self.pipeline.command_stack[start.length :]
        for block in self._blocks:
            block.length = min(block.length, start.length)

        # As after a block of redis-py, the next call can be a write, watch() or multi().
        is_still_reading = start.is_reading and self._is_reading
        if start.length == 0 and not is_still_reading:
            self.pipeline.explicit_transaction = True
            self._may_start_over = True

    def start_over(self) -> None:
        """Allows watch() and multi() again if no command has followed a failed block."""
        if self._may_start_over and len(self.pipeline) == 0:
            self.pipeline.explicit_transaction = False
        self._may_start_over = False


def _has_true_reply(name: str, args: Sequence[Any]) -> bool:
    if name == "set":
        return not any(isinstance(word, str | bytes) and text(word).upper() in _SET_CONDITIONS for word in args[3:])
    if name in ("incrby", "hincrby"):
        # An application that counts down tests for zero.
        return isinstance(args[-1], int) and args[-1] > 0
    if name == "xadd":
        return b"NOMKSTREAM" not in args
    return name in _ALWAYS_TRUE


def result_of(returned: Any) -> Any:
    """A handler such as `lambda job: job.transaction.incr(key)` has no result."""
    if isinstance(returned, Placeholder):
        returned._recording.expect_reply(returned._command)
    return None if isinstance(returned, Guard) else returned


class Guard:
    """A mixin for a pipeline class."""

    _recording: Recording

    def __getattr__(self, name: str) -> Any:
        if name == "_recording":
            raise AttributeError(name)
        return getattr(self._recording.pipeline, name)

    def __del__(self) -> None:
        """That of redis-py would discard the commands."""

    # Commands

    def execute_command(self, *args: Any, **options: Any) -> Any:
        return self._recording.add(args, options)

    pipeline_execute_command = execute_command

    def watch(self, *names: Any) -> Any:
        return self.execute_command("WATCH", *names)

    def unwatch(self) -> Any:
        self._recording.check_open()
        self._recording.start_over()
        return self._recording.pipeline.unwatch()

    def multi(self) -> None:
        self._recording.check_open()
        self._recording.start_over()
        self._recording.pipeline.multi()

    def reset(self) -> Any:
        return self._recording.reset()

    def execute(self, raise_on_error: bool = True) -> Any:
        return self._recording.execute_now(raise_on_error)

    def json(self, *args: Any, **options: Any) -> Any:
        return self._command_group("json", args, options)

    def ft(self, *args: Any, **options: Any) -> Any:
        return self._command_group("ft", args, options)

    def ts(self, *args: Any, **options: Any) -> Any:
        return self._command_group("ts", args, options)

    def _command_group(self, name: str, args: Any, options: Any) -> Any:
        group = getattr(super(), name)(*args, **options)
        group.pipeline = _refusal("pipeline")
        for method_name in ("set_file", "set_path"):
            if inspect.iscoroutinefunction(method := getattr(group, method_name, None)):
                setattr(group, method_name, self._recording.require_await(method))
        return group

    def __len__(self) -> int:
        return len(self._recording.pipeline)

    def __iter__(self) -> NoReturn:
        """Python would otherwise call `__getitem__`, which is GET, without end."""
        raise Misuse("a transaction is not iterable")

    def __getitem__(self, key: Any) -> Any:
        if isinstance(value := super().__getitem__(key), Placeholder):  # type: ignore[misc]
            value._refuse()
        return value


class Placeholder(Guard):
    """What a queued command returns in place of its reply. Python itself refuses the operators that a pipeline lacks, such as `+` and `<`."""

    _command: str
    _is_true: bool
    _is_awaited: bool

    def _refuse(self, *_: object) -> NoReturn:
        raise _no_reply(self._command)

    __str__ = __repr__ = __format__ = __bytes__ = __int__ = __float__ = __reduce_ex__ = _refuse
    __eq__ = __ne__ = __hash__ = _refuse
    __iter__ = __contains__ = __getitem__ = __setitem__ = __delitem__ = _refuse

    def __len__(self) -> int:
        is_plain_set = self._command == "set" and self._is_true
        return super().__len__() if is_plain_set or self._command in _WITHOUT_LENGTH else self._refuse()

    def __bool__(self) -> bool:
        return self._is_true or self._refuse()


class _ThreadGuard(Guard):
    def __enter__(self) -> Self:
        self._recording.enter_block()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._recording.exit_block(error)

    def close(self) -> None:
        """The commands stay for the commit, which also returns the connection."""


class _AsyncioGuard(Guard):
    async def __aenter__(self) -> Self:
        self._recording.enter_block()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._recording.exit_block(error)

    def __await__(self) -> Generator[Any, None, Self]:
        yield from ()
        return self

    async def aclose(self) -> None:
        """The commands stay for the commit, which also returns the connection."""

    close = aclose


class _AsyncioPlaceholder(Placeholder):
    """It is also a coroutine that ends at its first step, because `asyncio.create_task` accepts the call of a script."""

    def __await__(self) -> Generator[Any, None, Any]:
        self._recording.expect_reply(self._command)
        yield from ()
        return self._recording.placeholder(self._command, self._is_true, is_awaited=True)

    def send(self, value: None) -> Any:
        return self.__await__().send(value)

    def throw(self, *error: Any) -> Any:
        return self.__await__().throw(*error)

    def __hash__(self) -> int:  # type: ignore[override]
        """`asyncio.gather` puts its arguments in a dictionary."""
        return self._refuse() if self._is_awaited else id(self)


def _queue_scripts_when_called() -> None:
    """Makes an asyncio script join a guarded transaction whether or not its call is awaited, like any other command.

    This has to change the class of redis-py: the script may belong to any client, and a call that is not awaited never reaches the guard.
    """
    script_class: Any = redis.commands.core.AsyncScript
    call_of_redis_py = script_class.__call__

    @functools.wraps(call_of_redis_py)
    def call(script: Any, keys: Any = None, args: Any = None, client: Any = None) -> Any:
        target: Any = script.registered_client if client is None else client
        if not isinstance(target, Guard):
            return call_of_redis_py(script, keys, args, client)
        keys = tuple(keys or ())
        return target.execute_command("EVAL", script.script, len(keys), *keys, *(args or ()))

    script_class.__call__ = call


_queue_scripts_when_called()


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


@functools.cache
def _placeholder_class(pipeline_class: type) -> type:
    guard_class = _guard_class(pipeline_class)
    mixin = _AsyncioPlaceholder if issubclass(guard_class, _AsyncioGuard) else Placeholder
    return type("Placeholder", (mixin, guard_class), {})
