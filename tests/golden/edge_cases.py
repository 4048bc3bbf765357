"""Commands whose effects or replies differ between levels 6 and 7, for the log of a released version.

Nothing is asserted about their replies. They are in the digest, which a later version must reproduce when it replays the log.
All of them run in a database of their own, which is emptied afterwards, so that no job runs on in the archive.
"""

import random
import time

from patterns import login

DB = 9
LIBRARY = """#!lua name=edges
redis.register_function('half', function(keys) redis.call('DECRBY', keys[1], 40) return redis.call('HINCRBY', keys[2], 'n', 1) end)
redis.register_function('poll', function(keys)
    redis.call('INCR', keys[2])
    return redis.call('QADD', keys[1], 'FCALL poll 2 e:poll e:runs', 'CALL', 'ID', 'poll', 'REPLACE', 'DELAY', 50)
end)
redis.register_function('spin', function(keys)
    if redis.call('INCR', keys[2]) < tonumber(redis.call('GET', keys[3])) then
        redis.call('QADD', keys[1], 'FCALL spin 3 ' .. table.concat(keys, ' '), 'CALL')
    end
end)"""
USERS = {
    "limited": ["~e:*", "+@all", "-@dangerous", "-@admin"],
    "reads": ["%R~*", "+@all"],
    "writes": ["%W~e:*", "+@all"],
    "keyless": ["+once", "+ping"],
    "disabled": ["~*", "+@all"],
    "deleted": ["~*", "+@all"],
    "demoted": ["~*", "+@all"],
}
SCRIPT = "local reply = redis.pcall(unpack(ARGV)) return reply"

# Each runs directly, in MULTI, in a script and behind ONCE, on keys of its own. K and L stand for them.
CASES = [
    "SET K 150; INCREX K UBOUND 100 SATURATE EX 60; TTL K; INCREX K LBOUND 200 SATURATE; INCREX K BYFLOAT 0.5 UBOUND 1 SATURATE",
    "XADD K 1-0 a b; XGROUP CREATE K g 0; XREADGROUP GROUP g c STREAMS K >; XDEL K 1-0; XDELEX K DELREF IDS 1 1-0; XPENDING K g;"
    " XACKDEL K g DELREF IDS 1 1-0",
    "; ".join(f"XADD K {n}-0 a b" for n in range(1, 7)) + "; XGROUP CREATE K g 0; XREADGROUP GROUP g c STREAMS K >; XACK K g 3-0 4-0 5-0 6-0;"
    " XTRIM K MAXLEN 3 ACKED; XADD K ACKED MAXLEN 2 7-0 a b; XRANGE K - +",
    "XADD K IDMPAUTO shop * order 17 sum 5; XADD K IDMPAUTO shop * sum 5 order 17; XLEN K; XINFO STREAM K",
    "XADD K IDMP shop one * a b; DUMP K; COPY K L; XADD L IDMP shop one * a b; XLEN L",
    "XGROUP CREATE K g $ MKSTREAM; XADD K 1-0 a b; XADD K 2-0 a b; XADD K MAXLEN 1 3-0 a b; XSUB K g; XGROUP ACK K g 0-0 3-0",
    "QADD K job; DUMP K; COPY K L; MEMORY USAGE K; OBJECT ENCODING K; RENAME K L; EXPIRE L 100; MOVE L 10; QINFO L",
    "LOCK K 5000; DUMP K; COPY K L; RENAME K L; GET L; SET L text; GETLEASE K 5000; GETLEASE K 5000; DEL K; GETLEASE K 86400001",
    "HSETEX K PX 30 FIELDS 2 a 1 b 2; HSET K c 3; DUMP K; COPY K L; HGETEX K PX 0 FIELDS 1 a; HPEXPIRE L 0 FIELDS 1 c; HGETDEL L FIELDS 1 b",
    "SADDEX K PX 30 MEMBERS 1 a; SMISMEMBER K a b; DUMP K; ZADD L 1 a; ZPEXPIRE L 30 MEMBERS 1 a; DUMP L",
]
SCRIPTS = [
    "cjson.encode_invalid_numbers('null') return cjson.encode({0/0, 1/0, 1})",
    "return cjson.new().encode({1})",
    "local names = {} for name in pairs(cjson) do names[#names + 1] = name end table.sort(names) return names",
    "redis.call('XADD', 'e:a', 'IDMP', 'p', 1, '*', 'a', 'b') redis.call('RESTORE', 'e:b', 0, redis.call('DUMP', 'e:a'))"
    " return redis.call('XADD', 'e:b', 'IDMP', 'p', 1, '*', 'a', 'b')",
]
# Commands since Redis 7.2, and those of Quorate. N is a boundary value, I an entry id, and "a|b" a choice.
RANDOM = [
    "INCREX K BYINT|BYFLOAT N UBOUND|LBOUND N SATURATE|ENX|PERSIST", "INCREX K UBOUND N EX|PX N", "SET K N IFEQ|IFNE N", "DELEX K IFEQ|IFNE N",
    "DELIFEQ K N", "DIGEST K", "MSETEX 2 K N L N NX|XX|KEEPTTL", "CL.THROTTLE K N N N", "HSETEX K FNX|FXX|KEEPTTL FIELDS 1 a|b N",
    "HSETEX K EX|PX|PXAT N FIELDS 2 a 1 b 2", "HGETEX K EX|PXAT N FIELDS 1 a|b", "HGETDEL K FIELDS N a", "HEXPIRE K N NX|XX|GT|LT FIELDS 1 a",
    "HPERSIST K FIELDS 1 a", "HTTL K FIELDS N a", "SADDEX K EX N MEMBERS 1 a|b", "SMISMEMBER K a", "ZADD K N a|b", "ZEXPIRE K N MEMBERS 1 a",
    "ZUNIONSTORE K 1 L AGGREGATE COUNT", "XADD K I a b", "XADD K KEEPREF|DELREF|ACKED MAXLEN N * a b", "XGROUP CREATE K g 0|$ MKSTREAM",
    "XREADGROUP GROUP g c|d COUNT N STREAMS K >|0", "XREADGROUP GROUP g c CLAIM N STREAMS K >", "XNACK K g SILENT|FAIL|FATAL IDS 1 I",
    "XACKDEL K g KEEPREF|DELREF|ACKED IDS 1 I", "XDELEX K KEEPREF|DELREF|ACKED IDS 2 I I", "XTRIM K MAXLEN|MINID N ACKED|DELREF",
    "XCFGSET K IDMP-DURATION|IDMP-MAXSIZE|MAXLEN|MAXAGE N", "XSUB K g", "QADD K job ID a|b", "QADD K job DELAY|WITHIN|PRIORITY N", "QPOP K N COUNT N",
    "QJOB PAUSE|RESUME|RETRY|CANCEL K *|a", "QSET K TRIES|MAXLEN|KEEP|LIMIT N", "QINFO K", "LOCK K N", "GETLEASE K N", "RELEASE K N", "DUMP K",
    "COPY K L REPLACE", "RENAME K L", "DEL K", "DEL K L",
    "QADD K job ID a|b AFTER a|b", "QSET K RATE|GROUPRATE N N", "QSET K RETAIN N", "QMACK K N N", "BITOP DIFF|DIFF1|ANDOR|ONE K K L",
]  # fmt: skip
NUMBERS = [0, 1, 1, 2, 3, 100, -1, 86_400, 86_400_001, 2**48, 2**63 - 1, -(2**63), "1.5", "x"]


class Client:
    """A connection to the database of these commands, with a ONCE session. Errors are returned, not raised."""

    def __init__(self, node, user=None):
        self.connection = login(node, user) if user else node.connect(timeout=60)
        self("SELECT", DB)
        self.session, self.number = self("ONCE"), 0

    def __call__(self, *line):
        return self.connection.pipeline([line])[0]

    def once(self, *line):
        self.number += 1
        return self("ONCE", self.session, self.number, *line)

    def in_multi(self, *line):
        return self.connection.pipeline([["MULTI"], ["INCR", "e:transactions"], line, ["EXEC"]])

    def in_script(self, *line):
        return self("EVAL", SCRIPT, 0, *line)

    @property
    def paths(self):
        return [self, self.in_multi, self.in_script, self.once]


def send(node, is_sharded):
    """Puts all cases into the log."""
    for user, rules in USERS.items():
        node.call("ACL", "SETUSER", user, "reset", "on", ">secret", "+select", *rules)
    admin, users = Client(node), {user: Client(node, user) for user in USERS}
    admin("FUNCTION", "LOAD", "REPLACE", LIBRARY)
    for number, case in enumerate(CASES):
        for path, run in enumerate(admin.paths):
            keys = {"K": f"e:{number}:{path}", "L": f"e:{number}:{path}:other"}
            for line in case.split(";"):
                run(*(keys.get(word, word) for word in line.split()))
    for script in SCRIPTS:
        admin("EVAL", script, 0)
    send_random([admin, admin, users["limited"], users["reads"], users["writes"]], 300 if is_sharded else 1500)
    send_permissions(admin, users)
    send_jobs(admin, users["limited"], 20 if is_sharded else 1200)
    send_captures(admin)
    send_owners(admin, users)
    for db in (10, DB):
        admin("SELECT", db)
        admin("FLUSHDB")
    admin("ACL", "DELUSER", *USERS)
    for client in (admin, *users.values()):
        client.connection.close()


def send_random(clients, count):
    choose = random.Random(7).choice
    for _ in range(count):
        template = choose(RANDOM)
        # Mostly a key of the command's own type.
        key, other = (f"e:r:{choose([template[0]] * 5 + ['X', 'Q', 'H'])}{choose('12')}" for _ in range(2))
        choices = {"K": [key], "L": [other], "N": NUMBERS, "I": ["1-0", "2-0", "3-0", "4-0"]}
        choose(choose(clients).paths)(*(choose(choices.get(word) or word.split("|")) for word in template.split()))


def send_permissions(admin, users):
    """What level 6 lets limited users do behind ONCE, and with the sessions and leases of others."""
    limited = users["limited"]
    admin("MSET", "secret", "text", "first", 1, "second", 2, "third", 3)
    admin("SADD", "e:set", "member")
    for line in (["GET", "secret"], ["DEL", "secret"], ["\0extract", 11, 1000, "secret"], ["\0gone", "first"], ["no-such-command"], ["GET"]):
        limited.once(*line)
    limited.in_multi("ONCE", limited.session, 100, "\0gone", "third")
    limited("QADD", "e:internal", f'ONCE {limited.session} 101 "\\x00gone" second', "CALL")
    for line in ("PING", "SELECT 1", "CONFIG GET maxmemory", "CLIENT ID", "SUBSCRIBE news", "WATCH e:set", "ACL SETUSER made on", "ACL WHOAMI",
                 "PUBLISH news a", "MULTI", "INFO server", "DBSIZE", "FUNCTION DELETE none", "SCRIPT LOAD return", "BLPOP e:none 0.01"):  # fmt: skip
        for client in (admin, limited):
            client.once(*line.split())
    for run in users["writes"].paths:
        run("SMISMEMBER", "e:set", "member", "other")
    for number, run in enumerate(users["reads"].paths):
        run("GETLEASE", f"e:page{number}", 60_000)
        admin("GETLEASE", f"e:page{number}", 1000)
    owner = users["demoted"]
    owner.once("INCR", "e:hits")
    limited("ONCE", owner.session, 1, "INCR", "e:hits")
    limited("ONCE", owner.session, 2, "INCR", "e:hits")
    users["keyless"]("ONCE", owner.session, 10**15, "PING")
    owner("ONCE", owner.session, 1, "INCR", "e:hits")


def send_jobs(admin, limited, spins):
    admin("MSET", "e:account", 120, "e:text", "no hash", "e:spins:most", spins)
    limited("QSAGA", "e:saga", "order", "STEP", "FCALL half 2 e:account e:text", "CALL", "UNDO", "INCRBY e:account 40", "CALL")
    limited("QADD", "e:poll", "FCALL poll 2 e:poll e:runs", "CALL", "ID", "poll")
    # A job that adds itself uses up the commands of an entry before a queue with a later name has its turn.
    spin = ["QADD", "e:a-spin", "FCALL spin 3 e:a-spin e:spins e:spins:most", "CALL"]
    admin.connection.pipeline([["MULTI"], spin, ["QADD", "e:z-billing", "COPY e:spins e:billed", "CALL"], ["EXEC"]])
    # Together these scripts exceed the budget of one.
    endless = [["QADD", "e:endless", 'EVAL "while true do end" 0', "CALL", "DELAY", 20]] * 4
    admin.connection.pipeline([["MULTI"], *endless, ["EXEC"]])
    admin("QADD", "e:reports", "first", "ID", "report", "WITHIN", 200)
    admin("QPOP", "e:reports", 30_000)
    admin("QADD", "e:reports", "second", "ID", "report")
    admin("QPOP", "e:reports", 30_000, "BLOCK", 1500)
    admin("QADD", "e:every", "INCR e:ticks", "CALL", "ID", "tick", "EVERY", 100)
    # With several shards, SCRIPT LOAD locks all of them while these jobs fall due.
    for number in range(8):
        admin("QADD", f"e:due{number}", "job", "DELAY", 20 + 15 * number)
    for number in range(30):
        admin("SCRIPT", "LOAD", f"return {number}")
    time.sleep(1)


def send_captures(admin):
    admin("XCFGSET", "e:changes", "CAPTURE", "e:user:*", "VALUES", "MAXLEN", 10)
    admin("XGROUP", "CREATE", "e:changes", "search", "$")
    for number in range(30):
        admin("SET", f"e:user:{number}", number)
    admin.once("XSUB", "e:changes", "search")
    admin("QADD", "e:user:queue", "job")
    admin("RELEASE", "e:user:lock", admin("LOCK", "e:user:lock", 1000))
    admin("HSETEX", "e:user:hash", "PX", 10, "FIELDS", 1, "a", 1)
    admin("SET", "e:user:large", "x" * 60_000)
    admin("CONFIG", "SET", "maxmemory", 1)
    time.sleep(0.5)
    for seconds in range(1000, 1005):
        admin("EXPIRE", "e:user:large", seconds)
        admin.once("SET", "e:user:refused", 1)
    admin("CONFIG", "SET", "maxmemory", 0)
    time.sleep(0.5)
    admin("SWAPDB", DB, 10)
    admin("SWAPDB", DB, 10)


def send_owners(admin, users):
    """Jobs, captures, leases and sessions whose user is disabled, deleted, or loses a permission."""
    names = ("disabled", "deleted", "demoted")
    for name in names:
        users[name]("QADD", f"e:{name}:jobs", f"INCR e:{name}:runs", "CALL", "ID", "run", "EVERY", 200)
        users[name]("QADD", f"e:{name}:jobs", f"INCR e:{name}:late", "CALL", "DELAY", 600)
        users[name]("XCFGSET", f"e:{name}:changes", "CAPTURE", "e:watched")
        users[name]("GETLEASE", f"e:{name}:page", 60_000)
    admin("ACL", "SETUSER", "disabled", "off")
    admin("ACL", "DELUSER", "deleted")
    admin("ACL", "SETUSER", "demoted", "resetkeys", "~other")
    time.sleep(1)
    admin("SET", "e:watched", 1)
    for name in names:
        admin("GETLEASE", f"e:{name}:page", 1000)
        admin("ONCE", users[name].session, 500, "XLEN", f"e:{name}:changes")
        admin.once("QINFO", f"e:{name}:jobs")
        admin("XCFGSET", f"e:{name}:changes", "CAPTURE", "")
    admin("XCFGSET", "e:changes", "CAPTURE", "")
