"""Queues, locks, leases, ONCE sessions, captures, producers and member TTLs: state that one version writes and another one continues.

`fill` writes one set of keys under a prefix. `look` reads what does not depend on the date. `resume` uses the jobs, tokens and
captures of a set. Leases, sessions and the numbers of producers expire within a day, so `resume` demands them only of a recent set.
"""

from make import DISTANT
from support.cluster import eventually
from support.resp_client import ErrorReply, as_map
from support.variety import CONTENTS, text

DAY_MS = 86_400_000
PREFIX = "app:"
STATES = ["waiting", "delayed", "taken", "dead", "stuck", "done", "undone"]
USERS = [
    ["ACL", "SETUSER", "app", "on", ">secret", f"~{PREFIX}*", "&*", "+@all", "-@dangerous", "-@admin"],
    ["ACL", "SETUSER", "watcher", "on", ">secret", "%R~*", f"~{PREFIX}*", "+@all", "-@dangerous", "-@admin"],
]


def login(node, user):
    connection = node.connect(timeout=60)
    connection.call("AUTH", user, "secret")
    return connection


def job(client, queue, name):
    return as_map(client.call("QINFO", queue, "ID", name) or [])


def fill(node, name):
    """Writes the set `name` as a limited user. Returns the tokens and replies that its client holds."""
    p, held = f"{PREFIX}{name}:", {}
    with login(node, "watcher") as watcher:
        watcher.call("XCFGSET", f"{p}changes", "CAPTURE", f"{p}user:*", "VALUES", "MAXLEN", 1000)
    with login(node, "app") as client:
        call = client.call
        call("XGROUP", "CREATE", f"{p}changes", "search", "$")
        call("SET", f"{p}user:1", "Ann")
        call("HSET", f"{p}user:2", "name", "Bob")
        first, last, _ = call("XSUB", f"{p}changes", "search")
        call("XGROUP", "ACK", f"{p}changes", "search", first, last)
        call("DEL", f"{p}user:1")

        call("QADD", f"{p}mail", "cannot be done", "ID", "dead")
        call("RELEASE", f"{p}mail", call("QPOP", f"{p}mail", DAY_MS)[0][0], "FATAL", "REASON", "no such address")
        call("QADD", f"{p}mail", "to Ann", "ID", "taken")
        held["job"] = call("QPOP", f"{p}mail", DAY_MS)[0][0]
        call("QADD", f"{p}mail", "to Ann again", "ID", "taken")
        call("QADD", f"{p}mail", "to Bob", "ID", "waiting", "GROUP", "urgent", "PRIORITY", 60)
        call("QSET", f"{p}mail", "TRIES", 5, "BACKOFF", 2000, "MAXLEN", 100, "KEEP", 10, "LIMIT", 50, "GROUPLIMIT", 5)
        call("QADD", f"{p}later", "in a year", "ID", "delayed", "DELAY", 365 * DAY_MS)
        call("QADD", f"{p}later", "daily", "ID", "every", "EVERY", DAY_MS)
        call("QADD", f"{p}later", "on New Year's Day", "ID", "cron", "CRON", "0 3 1 1 *")

        # These jobs run when the queue is resumed, with the permissions of their user.
        call("QADD", f"{p}calls", f"INCR {p}daily", "CALL", "ID", "daily", "EVERY", DAY_MS)
        call("QJOB", "PAUSE", f"{p}calls", "*")
        call("QADD", f"{p}calls", f"INCR {p}called", "CALL", "ID", "allowed")
        call("QADD", f"{p}calls", f"EVAL \"return redis.call('SET', ARGV[1], 1)\" 0 foreign:{name}", "CALL", "ID", "forbidden")

        call("SET", f"{p}account", 120)
        for order in ("kept", "cancelled"):
            pay = ["STEP", f"DECRBY {p}account 40", "CALL", "UNDO", f"INCRBY {p}account 40", "CALL"]
            call("QSAGA", f"{p}orders", order, *pay, "STEP", "cook", "GROUP", order, "STEP", f"INCRBY {p}paid 40", "CALL")
            held[order] = eventually(lambda: call("QPOP", f"{p}orders", DAY_MS, "GROUP", order), "the second step is due")[0][0]

        held["lock"] = call("LOCK", f"{p}lock", DAY_MS)
        assert call("PEXPIREAT", f"{p}lock", DISTANT) == 1
        held["lease"] = call("GETLEASE", f"{p}page", DAY_MS)[1]
        held["session"] = call("ONCE")
        assert call("ONCE", held["session"], 1, "INCR", f"{p}hits") == 1
        assert client.pipeline(transfer(p, held))[-1] == ["OK", -5, 5]

        call("XADD", f"{p}events", "1-1", "kind", "first")
        call("XCFGSET", f"{p}events", "IDMP-DURATION", 86_400, "IDMP-MAXSIZE", 50)
        held["entries"] = [text(call(*line)) for line in produce(p)]
        call("XGROUP", "CREATE", f"{p}events", "readers", 0)
        call("XREADGROUP", "GROUP", "readers", "reader", "COUNT", 2, "STREAMS", f"{p}events", ">")

        call("HSET", f"{p}hash", "expires", 1, "stays", 2)
        call("SADD", f"{p}set", "expires", "stays")
        call("ZADD", f"{p}zset", 1, "expires", 2, "stays")
        for kind, letter, word in MEMBERS:
            assert call(f"{letter}PEXPIREAT", p + kind, DISTANT, word, 1, "expires") == [1]
    return held


MEMBERS = [("hash", "H", "FIELDS"), ("set", "S", "MEMBERS"), ("zset", "Z", "MEMBERS")]


def transfer(p, held):
    return [["MULTI"], ["ONCE", held["session"], 2], ["DECRBY", f"{p}from", 5], ["INCRBY", f"{p}to", 5], ["EXEC"]]


def produce(p):
    return [["XADD", f"{p}events", *how, "*", "order", 17, "sum", 5] for how in (["IDMP", "shop", "order-17"], ["IDMPAUTO", "till"])]


def look(node, pattern=f"{PREFIX}*"):
    """The matching keys, and the users. The result does not depend on the date."""
    found = {}
    with node.connect(timeout=60) as client:
        for key in sorted(client.call("KEYS", pattern)):
            kind = client.call("TYPE", key)
            found[text(key)] = facts = {"type": kind, "expires": client.call("PEXPIRETIME", key)}
            if kind == "queue":
                facts["paused"], facts["jobs"] = as_map(client.call("QINFO", key))["paused"], jobs(client, key)
            elif kind != "lock":
                facts["value"] = text(client.call(*CONTENTS[kind.encode()](key)))
            if kind == "stream":
                facts["groups"] = [text(group[:8]) for group in client.call("XINFO", "GROUPS", key)]
            for letter, word in [rest for name, *rest in MEMBERS if name == kind]:
                facts["members"] = client.call(f"{letter}PEXPIRETIME", key, word, 2, "expires", "stays")
        return {"keys": found, "users": [text(client.call("ACL", "GETUSER", user)) for user in ("app", "watcher")]}


def jobs(client, queue):
    """A delayed job becomes a waiting one with time, so both count as pending."""
    found = []
    # Outside a transaction, a job that becomes due between two listings would be in neither.
    pages = client.pipeline([["MULTI"], *(["QINFO", queue, "LIST", state, 0, "COUNT", 100] for state in STATES), ["EXEC"]])[-1]
    for state, (_, page) in zip(STATES, pages, strict=True):
        for listed in map(as_map, page):
            fields = [listed[field] for field in ("id", "job", "reason", "group", "schedule", "step", "tries", "due-ms")]
            found.append([*fields, "pending" if state in ("waiting", "delayed") else state])
    return sorted(found)


def resume(node, name, held, is_recent=False):
    """Continues the work of the set `name`, once."""
    p = f"{PREFIX}{name}:"
    with login(node, "app") as client:
        resume_jobs(client, p, held)
        assert node.call("EXISTS", f"foreign:{name}") == 0, "a job has only the permissions of its user"
        resume_lock(client, p, held)
        resume_capture(client, p)
        resume_retries(client, p, held, is_recent)


def resume_jobs(client, p, held):
    call = client.call
    assert call("QPOP", f"{p}mail", DAY_MS, "GROUP", "urgent")[0][1:3] == [b"waiting", b"to Bob"]
    assert client.pipeline([["MULTI"], ["INCR", f"{p}sent"], ["QACK", f"{p}mail", held["job"]], ["EXEC"]])[-1][0] == 1
    assert call("QJOB", "RETRY", f"{p}mail", "dead") == 1
    assert sorted(each[2] for each in call("QPOP", f"{p}mail", DAY_MS, "COUNT", 10)) == [b"cannot be done", b"to Ann again"]

    call("QJOB", "RESUME", f"{p}calls", "*")
    eventually(lambda: call("GET", f"{p}called") == b"1", "the job of the limited user runs")
    eventually(lambda: job(client, f"{p}calls", "forbidden")["state"] != "waiting", "the forbidden job is tried")
    assert job(client, f"{p}calls", "daily")["schedule"] == str(DAY_MS)
    assert call("QJOB", "CANCEL", f"{p}calls", "daily") == 1

    call("QACK", f"{p}orders", held["kept"])
    call("RELEASE", f"{p}orders", held["cancelled"], "FATAL")
    eventually(lambda: [job(client, f"{p}orders", order)["state"] for order in ("kept", "cancelled")] == ["done", "undone"], "the sagas end")
    assert call("MGET", f"{p}account", f"{p}paid") == [b"80", b"40"]


def resume_lock(client, p, held):
    assert client.call("LOCK", f"{p}lock", 1000) is None
    assert client.pipeline([["MULTI"], ["INCR", f"{p}reports"], ["RELEASE", f"{p}lock", held["lock"]], ["EXEC"]])[-1][0] == 1
    assert client.call("LOCK", f"{p}lock", DAY_MS) > held["lock"]


def resume_capture(client, p):
    client.call("SET", f"{p}user:3", "Cy")
    changes = [as_map(fields) for _, fields in client.call("XSUB", f"{p}changes", "search")[2]]
    # FLUSHDB and SWAPDB of other databases are captured without a key.
    changes = [(each["event"], each["key"], each.get("value")) for each in changes if "key" in each]
    assert changes == [("del", f"{p}user:1", None), ("set", f"{p}user:3", "Cy")], changes


def resume_retries(client, p, held, is_recent):
    once = ["ONCE", held["session"]]
    replies = [*client.pipeline([[*once, 1, "INCR", f"{p}hits"]]), client.pipeline(transfer(p, held))[-1]]
    for reply, first in zip(replies, [1, ["OK", -5, 5]]):
        assert reply == first or (not is_recent and isinstance(reply, ErrorReply) and reply.code == "FORGOTTEN"), reply
    assert client.call("MGET", f"{p}hits", f"{p}to") == [b"1", b"5"], "a retry is never executed again"
    if is_recent:
        assert client.call(*once, 3, "INCR", f"{p}hits") == 2
        assert [text(client.call(*line)) for line in produce(p)] == held["entries"]
        assert client.call("GETLEASE", f"{p}page", 1000)[1] is None
        assert client.call("SET", f"{p}page", "text", "IFTOKEN", held["lease"]) == "OK"
