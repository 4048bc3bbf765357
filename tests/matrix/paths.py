"""The ways in which a command can reach the server. A new way is one more row of PATHS."""

import itertools
from collections.abc import Callable
from dataclasses import dataclass

from support.cluster import eventually
from support.resp_client import ErrorReply, as_map

SCRIPT = "return redis.pcall(unpack(ARGV))"
LIBRARY = "#!lua name=matrix\nredis.register_function('run', function(_, args) return redis.pcall(unpack(args)) end)"
# In four shards these keys are not all in one.
OTHER_KEYS = [f"app:other:{n}" for n in range(4)]
# The reply of a job that has succeeded: nobody gets the reply of its command.
DONE = object()


class Client:
    """A connection of one user, with a ONCE session."""

    numbers = itertools.count(1)

    def __init__(self, node, user):
        self.connection = node.connect(timeout=120)
        self.connection.call("AUTH", user, "password")
        self.session, self.sent = self.connection.call("ONCE"), itertools.count(1)

    def once(self):
        return ["ONCE", self.session, next(self.sent)]

    def pipeline(self, lines):
        return [reply for at in range(0, len(lines), 500) for reply in self.connection.pipeline(lines[at : at + 500])]


def quoted(line):
    """A command line as the text of a job."""
    return " ".join('"' + str(word).replace("\\", "\\\\").replace('"', '\\"').replace("\0", "\\x00") + '"' for word in line)


def wrapped(wrap):
    return lambda client, lines: client.pipeline([wrap(client, line) for line in lines])


def in_transaction(before):
    """The last command of a transaction. A command that is refused when it is queued gives that error."""

    def run(client, lines):
        blocks = [[["MULTI"], *before(client), line, ["EXEC"]] for line in lines]
        replies = iter(client.pipeline([line for block in blocks for line in block]))
        outcomes = []
        for block in blocks:
            *_, queued, executed = itertools.islice(replies, len(block))
            outcomes.append(queued if queued != "QUEUED" else executed if isinstance(executed, ErrorReply) else executed[-1])
        return outcomes

    return run


def as_job(add):
    """A job. Its outcome is DONE, or the error that it has failed or paused with."""

    def run(client, lines):
        queue = f"app:jobs:{next(Client.numbers)}"
        outcomes = client.pipeline([add(queue, n, quoted(line)) for n, line in enumerate(lines)])
        pending = [n for n, added in enumerate(outcomes) if not isinstance(added, ErrorReply)]

        def all_ended():
            for n, job in zip(list(pending), client.pipeline([["QINFO", queue, "ID", n] for n in pending]), strict=True):
                job = as_map(job) if job else {"state": "done", "reason": ""}
                if job["reason"] or job["state"] == "done":
                    outcomes[n] = ErrorReply(job["reason"]) if job["reason"] else DONE
                    pending.remove(n)
            return not pending

        eventually(all_ended, "all jobs have run or are refused", timeout=120)
        client.pipeline([["DEL", queue]])
        return outcomes

    return run


@dataclass
class Path:
    run: Callable
    # The beginnings of the errors with which this path refuses whole kinds of commands.
    refuses: tuple = ()
    # Whether it must execute a command with keys, by its flags and its line.
    takes: Callable = lambda flags, line: True
    by_proxy: bool = False


def script_takes(flags, _):
    return "noscript" not in flags


def job_takes(flags, line):
    return "write" in flags and len(quoted(line)) < 1 << 20


# What the paths that apply executes say to a search, and to FT.DROPINDEX with DD.
NOT_IN_APPLY = ("ERR a search cannot run here", "ERR FT.DROPINDEX with DD")
NOT_WITH_WRITES = "EXECABORT Transaction discarded because of: a transaction that searches"
NOT_IN_MULTI = ("ERR Command not allowed inside a transaction", "ERR WATCH inside MULTI", "ERR a transaction belongs to one user")
NOT_IN_SCRIPTS = ("ERR This Redis command is not allowed from script", "ERR This instance has cluster support disabled", *NOT_IN_APPLY)
NOT_BEHIND_ONCE = ("ERR this command cannot be used here", "ERR ONCE names one command", *NOT_IN_APPLY)
NOT_A_JOB = ("ERR CALL needs a command line", "ERR a job and its name have at most", *NOT_BEHIND_ONCE)

PATHS = {
    "direct": Path(Client.pipeline),
    "proxy": Path(Client.pipeline, ("ERR this is a proxy",), by_proxy=True),
    "multi": Path(in_transaction(lambda _: []), NOT_IN_MULTI),
    "cross-shard": Path(in_transaction(lambda _: [["MSET", *(word for key in OTHER_KEYS for word in (key, 1))]]), (*NOT_IN_MULTI, NOT_WITH_WRITES)),
    "multi-once": Path(
        in_transaction(lambda client: [client.once()]), (*NOT_IN_MULTI, NOT_WITH_WRITES, "EXECABORT Transaction discarded because of: ONCE covers")
    ),
    "once": Path(wrapped(lambda client, line: [*client.once(), *line]), NOT_BEHIND_ONCE),
    "script": Path(wrapped(lambda _, line: ["EVAL", SCRIPT, 0, *line]), NOT_IN_SCRIPTS, script_takes),
    "function": Path(wrapped(lambda _, line: ["FCALL", "run", 0, *line]), NOT_IN_SCRIPTS, script_takes),
    "job": Path(as_job(lambda queue, n, text: ["QADD", queue, text, "CALL", "ID", n]), NOT_A_JOB, job_takes),
    "saga": Path(as_job(lambda queue, n, text: ["QSAGA", queue, n, "STEP", text, "CALL"]), NOT_A_JOB, job_takes),
}

# A transaction and a script that search are executed differently from all of the above. They take only reads.
SEARCHING_PATHS = {
    "multi-search": Path(in_transaction(lambda _: [["FT.INFO", "none"]])),
    "script-search": Path(wrapped(lambda _, line: ["EVAL_RO", f"redis.pcall('FT.INFO', 'none') {SCRIPT}", 0, *line]), NOT_IN_SCRIPTS, script_takes),
}
