"""A process that forks and kills the child processes of a worker.

It is forked before the worker has threads, so no child inherits a lock that one of them holds. The worker has two sockets for each child:
a channel to the child, and a control socket to the server. When the control socket closes, as it does if the worker dies, the server kills
the child's process group and replies with the exit code.
"""

import contextlib
import gc
import os
import selectors
import signal
import socket
import sys
import threading
import traceback
import weakref
from collections.abc import Callable

from . import signals
from .fork import on_fork

# The sockets that a fork closes. A copy in another process would hide the end of their owner.
_private: weakref.WeakSet[socket.socket] = weakref.WeakSet()
on_fork(after_in_child=lambda: _close(*_private))


def flush_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(AttributeError, OSError, ValueError):
            stream.flush()


def _close(*sockets: socket.socket) -> None:
    for each in sockets:
        each.close()


def _adopt(end: socket.socket) -> socket.socket:
    end.settimeout(None)
    end.set_inheritable(False)
    _private.add(end)
    return end


def _pair() -> tuple[socket.socket, socket.socket]:
    near, far = socket.socketpair()
    return _adopt(near), _adopt(far)


def _fork(main: Callable[[socket.socket], None], end: socket.socket) -> int:
    """Runs `main` in a new process and process group, to which the socket moves."""
    flush_output()
    _private.discard(end)
    with end:
        if pid := os.fork():
            return pid
        try:
            signals.ignore()
            os.setpgid(0, 0)
            # The collector must not finalize the parent's objects, or copy their pages.
            gc.freeze()
            main(_adopt(end))
            os._exit(0)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)


def _kill(pid: int) -> int:
    for kill in (os.kill, os.killpg):
        with contextlib.suppress(OSError):
            kill(pid, signal.SIGKILL)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


class Child:
    def __init__(self, channel: socket.socket, control: socket.socket) -> None:
        self.channel, self.control = channel, control

    def kill(self) -> None:
        """Also wakes the reader of the channel."""
        for end, how in ((self.control, socket.SHUT_WR), (self.channel, socket.SHUT_RDWR)):
            with contextlib.suppress(OSError):
                end.shutdown(how)

    def close(self) -> None:
        _close(self.channel, self.control)


class ForkServer:
    """Each child runs `main` with its end of the channel."""

    def __init__(self, main: Callable[[socket.socket], None]) -> None:
        if not hasattr(os, "fork"):
            raise ValueError("processes needs a system with fork")
        self._main, self._lock = main, threading.Lock()
        self._start()

    def fork(self) -> Child:
        with self._lock:
            (channel, far_channel), (control, far_control) = _pair(), _pair()
            try:
                socket.send_fds(self._requests, [b"+"], [far_channel.fileno(), far_control.fileno()])
            except ConnectionError:
                # The server was killed. To the caller, this child has ended before its first job.
                self._stop()
                self._start()
            finally:
                _close(far_channel, far_control)
            return Child(channel, control)

    def close(self) -> None:
        """Ends the server and all children."""
        with self._lock:
            if self._requests.fileno() >= 0:
                self._stop()

    def _start(self) -> None:
        self._requests, far = _pair()
        self._pid = _fork(self._serve, far)

    def _stop(self) -> None:
        with self._requests, contextlib.suppress(OSError):
            self._requests.shutdown(socket.SHUT_RDWR)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(self._pid, 0)

    def _serve(self, requests: socket.socket) -> None:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        selector, children = selectors.PollSelector(), dict[socket.socket, int]()
        selector.register(requests, selectors.EVENT_READ, requests)
        try:
            while True:
                ready = selector.select()[0][0].data
                if ready is not requests:
                    selector.unregister(ready)
                    with ready, contextlib.suppress(OSError):
                        ready.sendall(b"%d" % _kill(children.pop(ready)))
                elif descriptors := socket.recv_fds(requests, 1, 2)[1]:
                    channel, control = (_adopt(socket.socket(fileno=descriptor)) for descriptor in descriptors)
                    try:
                        children[control] = _fork(self._main, channel)
                        selector.register(control, selectors.EVENT_READ, control)
                    except OSError:
                        control.close()
                else:
                    return
        finally:
            for pid in children.values():
                _kill(pid)
