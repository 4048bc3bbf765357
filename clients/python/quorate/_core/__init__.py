"""The logic of the package, shared by the synchronous and the asyncio classes.

The core does no I/O. Its coroutines send, sleep, wait and spawn only through a `Runtime`. The asyncio runtime suspends them. The runtime for
threads blocks instead, so that a coroutine runs to its end in one step, without an event loop.

State that callers share is guarded by a `threading` lock, which is never held across an `await`.

A class such as `BaseQueue` has one coroutine for each operation, such as `_add`. A layer publishes it as `add`, directly or through `blocking`.
"""
