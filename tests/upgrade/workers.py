"""Clients that use queues, locks, ONCE and a capture while nodes are replaced. Every effect must happen exactly once."""

import contextlib
import itertools
import threading
import time

from support.cluster import eventually
from support.resp_client import ErrorReply, as_map

HELD_MS = 600_000
# Replies after which the client sends the same command again. ONCE makes that safe whether or not it was executed.
RETRIED = ("LOADING", "UNKNOWN", "NOQUORUM", "HELD")


class Worker(threading.Thread):
    """Works in rounds through one node, and waits for that node while it restarts."""

    def __init__(self, node, ending):
        super().__init__(daemon=True)
        self.node, self.ending, self.prefix = node, ending, f"worker{node.number}:"
        self.session, self.numbers = node.call("ONCE"), itertools.count(1)
        self.rounds, self.token, self.failure = 0, 0, None
        self.is_paused = False

    def run(self):
        try:
            while not self.ending.wait(0.05):
                if not self.is_paused:
                    self.work()
                    self.rounds += 1
        except Exception as error:
            self.failure = error

    def work(self):
        p, name = self.prefix, str(self.rounds).encode()
        self.once("QADD", f"{p}jobs", "job", "ID", name)
        self.once("QADD", f"{p}calls", f"INCR {p}called", "CALL", "DELAY", 20)
        ((job, taken, *_),) = self.once("QPOP", f"{p}jobs", HELD_MS)
        assert taken == name
        token = self.once("LOCK", f"{p}lock", HELD_MS)
        assert token > self.token
        self.token = token
        steps = [["INCR", f"{p}done"], ["SET", f"captured:{p}", name], ["QACK", f"{p}jobs", job], ["RELEASE", f"{p}lock", token]]
        assert self.twice([["MULTI"], ["ONCE", self.session, next(self.numbers)], *steps, ["EXEC"]])[1] == self.rounds + 1

    def once(self, *line):
        return self.twice([["ONCE", self.session, next(self.numbers), *line]])

    def twice(self, commands):
        first, second = self.send(commands), self.send(commands)
        assert first == second, commands
        return first

    def send(self, commands):
        deadline = time.monotonic() + 120
        while time.monotonic() < deadline:
            with contextlib.suppress(OSError), self.node.connect(timeout=90) as connection:
                replies = connection.pipeline(commands)
                errors = [reply for reply in replies if isinstance(reply, ErrorReply)]
                if not errors:
                    return replies[-1]
                assert errors[0].code in RETRIED, (commands, errors)
            time.sleep(0.05)
        raise AssertionError(f"{self.node} did not answer {commands}")


class Workers:
    """One worker for each node."""

    def __init__(self, nodes):
        self.node, self.ending = nodes[0], threading.Event()
        self.node.call("XCFGSET", "changes", "CAPTURE", "captured:*", "VALUES")
        self.workers = [Worker(node, self.ending) for node in nodes]

    def __enter__(self):
        for worker in self.workers:
            worker.start()
        return self

    def __exit__(self, kind, *_):
        self.ending.set()
        if kind is None:
            self.verify()

    def wait_for_a_round(self):
        """Until each worker has begun and completed a round."""
        for worker, before in [(worker, worker.rounds) for worker in self.workers]:
            eventually(lambda: worker.failure or worker.rounds > before + 1, f"the worker of {worker.node} continues", timeout=120)
            if worker.failure:
                raise worker.failure

    def verify(self):
        for worker in self.workers:
            worker.join()
            if worker.failure:
                raise worker.failure
        changes = [as_map(fields) for _, fields in self.node.call("XRANGE", "changes", "-", "+")]
        for worker in self.workers:
            p, rounds = worker.prefix, worker.rounds
            eventually(lambda: not as_map(self.node.call("QINFO", f"{p}calls") or []).get("delayed"), "all jobs are due")
            eventually(lambda: not as_map(self.node.call("QINFO", f"{p}calls") or []).get("waiting"), "all jobs have run")
            assert self.node.call("MGET", f"{p}done", f"{p}called") == [b"%d" % rounds] * 2
            assert [int(change["value"]) for change in changes if change.get("key") == f"captured:{p}"] == list(range(rounds))
