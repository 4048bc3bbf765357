"""Every command, through every path, on every type of key, for a full and a limited user: each path behaves as the direct one.

The lines are generated from the command table, so a new command is covered without a change here. QUORATE_MATRIX_SEED picks other lines.
"""

import itertools
import os
import random
import re
from dataclasses import dataclass

import pytest
from lines import BEYOND, LIMITS, MIB, SEARCH_ALONE, SEARCH_QUERIES, SEARCH_SETUP, SEARCH_WRITES, TYPES, VALID, commands, generate
from paths import DONE, LIBRARY, PATHS, SEARCHING_PATHS, Client
from support.resp_client import ErrorReply
from support.two_regions import start_regions

pytestmark = pytest.mark.slow_elections

SEED = int(os.environ.get("QUORATE_MATRIX_SEED", 1))
USERS = {
    "full": "~* &* +@all",
    "limited": "~app:* %R~read:* %W~write:* &app:* +@all -@dangerous",
    # What the paths themselves need, and nothing else.
    "nobody": "~app:* +multi +exec +mset +once +eval +fcall +qadd +qsaga +qinfo +del",
}
AREAS = ["app", "app", "read", "write", "secret"]
# Their replies have a token or a time, although the table does not say so.
VARYING = {"lock", "getlease", "qpop", "qinfo", "cl.throttle", "memory|usage", "xreadgroup", "xinfo|stream", "expiretime", "pexpiretime", "dump"}
# What they store depends on the time or on chance.
VARYING_EFFECT = {"cl.throttle", "spop"}
# They would connect somewhere, or change the connection that all cases share.
NOT_WITH_KEYS = {"migrate", "watch", "ssubscribe", "sunsubscribe"}
# They end, stall or reconfigure the node or the connection, as they are meant to. Other tests cover them for a full user.
DISRUPTIVE = re.compile(
    r"shutdown|failover|replicaof|slaveof|monitor|wait.*|quit|reset|auth|hello|multi|exec|discard|migrate|.*subscribe|debug.*"
    r"|p?sync|replconf|sentinel|hotkeys\|start"
    r"|quorate\|.*|cluster\|failover|client\|(kill|pause|reply)|acl\|(setuser|deluser)|config\|(set|rewrite)"
)


@dataclass
class Case:
    name: str
    flags: list
    line: list
    user: str
    # For each key, its area and its type.
    keys: list
    is_exact: bool
    number: int = 0

    def key_names(self, path):
        # With the hash tag, a key is in the same shard for every path.
        return [f"{area}:{{{self.number}.{n}}}:path{path}" for n, (area, _) in enumerate(self.keys)]

    def line_for(self, path):
        names = iter(self.key_names(path))
        return [next(names) if word == "@" else word for word in self.line]


class Matrix:
    def __init__(self, cluster, proxy):
        self.cluster, self.proxy, self.node = cluster, proxy, cluster.nodes[-1]
        for user, rules in USERS.items():
            self.node.call("ACL", "SETUSER", user, "on", ">password", *rules.split())
        self.node.call("FUNCTION", "LOAD", LIBRARY)
        cluster.wait_caught_up()
        self.admin, self.commands = Client(self.node, "full"), commands(self.node)
        self.numbers = itertools.count()

    def client(self, path, user):
        return Client(self.proxy if path.by_proxy else self.node, user)

    def run(self, cases, paths=PATHS):
        """Runs the cases through all paths. Returns the outcomes of the direct path, and asserts that the others agree."""
        for case in cases:
            case.number = next(self.numbers)
        results = {name: self.run_path(n, path, cases) for n, (name, path) in enumerate(paths.items())}
        # One example for each command.
        wrong = {
            case.name: f"{name}, {case.user}, {case.keys}: {case.line!s:.200}: {found!r:.300}, directly {expected!r:.300}"
            for name, path in paths.items()
            for case, expected, found in zip(cases, results["direct"], results[name], strict=True)
            if not agrees(case, path, expected, found)
        }
        assert not wrong, f"seed {SEED}:\n" + "\n".join(wrong.values())
        return [reply for reply, *_ in results["direct"]]

    def run_path(self, number, path, cases):
        """For each case: its reply, and its keys before and after."""
        keys = [(name, kind) for case in cases for name, (_, kind) in zip(case.key_names(number), case.keys, strict=True)]
        made = self.admin.pipeline([[name if word == "@" else word for word in line] for name, kind in keys for line in TYPES[kind]])
        assert not [reply for reply in made if isinstance(reply, ErrorReply)]
        before, replies = self.look(cases, number), {}
        for user in {case.user for case in cases}:
            own, client = [case for case in cases if case.user == user], self.client(path, user)
            with client.connection:
                outcomes = path.run(client, [case.line_for(number) for case in own])
            replies |= {case.number: outcome for case, outcome in zip(own, outcomes, strict=True)}
        return list(zip([normal(replies[case.number]) for case in cases], before, self.look(cases, number), strict=True))

    def look(self, cases, number):
        names = [name for case in cases for name in case.key_names(number)]
        types = self.admin.pipeline([["TYPE", name] for name in names])
        parts = self.admin.pipeline([["DEBUG", "DIGEST-VALUE", *names[at : at + 1000]] for at in range(0, len(names), 1000)])
        states = iter((kind, digest[:8]) for kind, digest in zip(types, itertools.chain(*parts), strict=True))
        return [list(itertools.islice(states, len(case.keys))) for case in cases]


def normal(reply):
    """A reply without what names its path, and with the precision of Lua's numbers."""
    if isinstance(reply, list):
        return [normal(part) for part in reply]
    if isinstance(reply, ErrorReply):
        text = re.sub(r"path\d", "path", str(reply)).removeprefix("EXECABORT Transaction discarded because of: ")
        is_denial = text.startswith(("NOPERM", "ERR ACL failure in script"))
        return Error("NOPERM" if is_denial else "NOCLAIM" if text.startswith("NOCLAIM") else text)
    if isinstance(reply, bytes):
        return re.sub(rb"path\d", b"path", reply)
    return "a large number" if isinstance(reply, int) and abs(reply) > 2**53 else reply


class Error(str):
    """An error reply that compares by its text."""


def agrees(case, path, direct, other):
    (expected, _, effect), (reply, before, after) = direct, other
    if isinstance(reply, Error) and reply.startswith(path.refuses):
        # A malformed line is refused already when it is added as a job.
        return after == before and (isinstance(expected, Error) or not path.takes(case.flags, case.line))
    if isinstance(expected, Error) or isinstance(reply, Error):
        is_arity = isinstance(reply, Error) and "rong number of arg" in reply and "rong number of arg" in str(expected)
        # A transaction checks its tokens before anything else.
        is_claim = reply == "NOCLAIM" and isinstance(expected, Error) and expected != "NOPERM"
        return (reply == expected or is_arity or is_claim) and after == before
    if case.name not in VARYING_EFFECT and without_tokens(after) != without_tokens(effect):
        return False
    return reply is DONE or not case.is_exact or reply == expected


def without_tokens(states):
    return [kind if kind in ("lock", "queue") else (kind, digest) for kind, digest in states]


def case_of(command, line, user, kind, rng):
    areas = AREAS if user == "limited" else ["app"]
    count = line.count("@")
    # An id that the clock gives would differ between the paths.
    line = ["9-*" if word == "*" and command.name == "xadd" else word for word in line]
    kinds = [kind if n == 0 or rng.random() < 0.6 else rng.choice(list(TYPES)) for n in range(count)]
    is_exact = command.name not in VARYING and not any(b"nondeterministic" in tip for tip in command.tips)
    return Case(command.name, command.flags, line, user, [(rng.choice(areas), kind) for kind in kinds], is_exact)


def keyed_cases(matrix, rng, share):
    """Each command that has keys, for both users: on its own type of key, and on this share of the other types."""
    cases = []
    for command, user in itertools.product(matrix.commands, ["full", "limited"]):
        if command.has_keys and command.name not in NOT_WITH_KEYS:
            own = {"bitmap": "string", "generic": "queue" if command.name[0] == "q" else "list"}.get(command.group, command.group)
            own = command.name.split(".")[0] if own == "module" else own
            kinds = [own if own in TYPES else "string"] + [kind for kind in TYPES if rng.random() < share]
            cases += [case_of(command, generate(command, rng), user, kind, rng) for kind in kinds]
    return cases


def check_keyed_commands(matrix, rng, share):
    cases = keyed_cases(matrix, rng, share)
    replies = matrix.run(cases)
    succeeded = {case.name for case, reply in zip(cases, replies, strict=True) if not isinstance(reply, Error)}
    assert len(succeeded) > 0.7 * len({case.name for case in cases}), "the generated lines must mostly make sense"
    for case, reply in zip(cases, replies, strict=True):
        if any(area == "secret" for area, _ in case.keys) and case.name != "spublish":
            assert isinstance(reply, Error), f"{case} has used a foreign key"
    reads = [case for case in cases if "readonly" in case.flags and case.name != "pfcount"]
    matrix.run(reads, {"direct": PATHS["direct"], **SEARCHING_PATHS})


def valid_cases(matrix):
    named, cases = {command.name: command for command in matrix.commands}, []
    for kind, text in VALID.items():
        for line in map(str.split, text.split("|")):
            command = named.get(line[0].lower()) or named["|".join(line[:2]).lower()]
            cases.append(Case(command.name, command.flags, line, "full", [("app", kind)] * line.count("@"), is_exact=True))
    assert {case.name for case in cases} == {command.name for command in matrix.commands if command.group == "module" and command.has_keys}
    return cases


def check_valid_lines(matrix):
    cases = valid_cases(matrix)
    assert [(case.line, reply) for case, reply in zip(cases, matrix.run(cases), strict=True) if isinstance(reply, Error)] == []


def check_limits(matrix):
    lines = [line for make, limit in LIMITS for line in (make(limit), make(limit + 1))] + BEYOND
    flags = {command.name.upper(): command.flags for command in matrix.commands}
    cases = [Case(line[0].lower(), flags[line[0]], line, "full", [("app", "missing")], is_exact=False) for line in lines]
    refused = [isinstance(reply, Error) for reply in matrix.run(cases)]
    expected = [False, True] * len(LIMITS) + [True] * len(BEYOND)
    assert [str(line)[:60] for line, a, b in zip(lines, refused, expected, strict=True) if a != b] == []


def check_large_blocking_commands(matrix, rng):
    """Each command that blocks, with each of its arguments in turn too large to be kept while it blocks."""
    cases = []
    for command in matrix.commands:
        if "blocking" in command.flags and command.has_keys:
            line = {
                "xread": ["XREAD", "BLOCK", 1, "STREAMS", "@", "$"],
                "xreadgroup": ["XREADGROUP", "GROUP", "a", "a", "BLOCK", 1, "STREAMS", "@", ">"],
                "qpop": ["QPOP", "@", 1000, "GROUP", "a", "BLOCK", 1],
            }.get(command.name) or generate(command, rng)
            cases += [[*line[:at], "x" * MIB, *line[at + 1 :]] for at in range(1, len(line)) if line[at] in ("@", "a")]
    matrix.admin.pipeline([["XGROUP", "CREATE", "app:empty", "a", "$", "MKSTREAM"]])
    cases = [["app:empty" if word == "@" else word for word in line] for line in cases]
    for name in ("direct", "once", "multi", "script"):
        replies = PATHS[name].run(matrix.admin, cases)
        too_large = [reply for reply in replies if "may have at most 1 MiB" in str(reply)]
        assert bool(too_large) == (name in ("direct", "once")), name


def check_forbidden_commands(matrix, rng):
    """No path lets a user run a command that it has no permission for, or an internal one."""
    granted = {rule[1:] for rule in USERS["nobody"].split()}
    forbidden = [command for command in matrix.commands if "no_auth" not in command.flags and command.name not in granted]
    lines = [["app:key" if word == "@" else word for word in generate(command, rng)] for command in forbidden]
    lines += [["DEBUG", "POPULATE", 10], ["\0gone", "app:key"], ["\0extract", 11, 1000, "app:key"], ["\0directory.set", "config.x", 1]]
    matrix.node.call("SET", "app:key", "kept")
    for name, path in PATHS.items():
        client = matrix.client(path, "nobody")
        with client.connection:
            passed = [line for line, reply in zip(lines, path.run(client, lines), strict=True) if not isinstance(reply, ErrorReply)]
        assert passed == [], name
    assert matrix.node.call("GET", "app:key") == b"kept"


def check_commands_without_keys(matrix, rng):
    """A path executes them as the direct one does, or refuses them."""
    for command in matrix.commands:
        if command.has_keys or DISRUPTIVE.fullmatch(command.name) or command.name == "once" or command.name.startswith("ft."):
            continue
        line, outcomes = generate(command, rng), {}
        for name, path in PATHS.items():
            matrix.admin.pipeline([["FUNCTION", "LOAD", LIBRARY]] if name == "function" else [])
            client = matrix.client(path, "full") if command.group in ("connection", "cluster") or path.by_proxy else matrix.admin
            outcomes[name] = path.run(client, [line])[0]
            if client is not matrix.admin:
                client.connection.close()
        is_refused = isinstance(outcomes["direct"], ErrorReply)
        for name, outcome in outcomes.items():
            if not (isinstance(outcome, ErrorReply) and str(outcome).startswith(PATHS[name].refuses)):
                assert isinstance(outcome, ErrorReply) == is_refused, f"{name}: {line}: {outcome}, directly {outcomes['direct']}"


def check_search_commands(matrix):
    """Exactly the documented paths execute them, with the reply and the effect of the direct one. The others change nothing."""

    def split(text):
        return [line.split() for line in text.split("|")]

    def state():
        return normal(matrix.admin.pipeline(split("FT._LIST|EXISTS app:doc|FT.TAGVALS old t|FT.TAGVALS new t|FT.SEARCH a * SORTBY n TIMEOUT 0")))

    takers = {
        SEARCH_QUERIES: {"direct", "proxy", "multi", *SEARCHING_PATHS},
        "FT._LIST": {*PATHS, *SEARCHING_PATHS} - {"job", "saga"},
        SEARCH_WRITES: set(PATHS),
        SEARCH_ALONE: {"direct", "proxy"},
    }
    names = {command.name.split("|")[0].upper() for command in matrix.commands if command.name.startswith("ft.")}
    assert names == {line[0] for text in takers for line in split(text)}
    before = after = None
    for allowed, line in ((takers[text], line) for text in takers for line in split(text)):
        outcomes = {}
        for name, path in (PATHS | SEARCHING_PATHS).items():
            if before is None or after != before:
                matrix.admin.pipeline(split(SEARCH_SETUP))
                before = state()
            client = matrix.client(path, "full")
            with client.connection:
                reply, after = normal(path.run(client, [line])[0]), state()
            if name in allowed:
                assert isinstance(reply, Error) == (line[0] == "FT.CURSOR"), f"{name}: {line}: {reply}"
                outcomes[name] = ("OK" if reply is DONE else reply, after)
                assert outcomes[name] == outcomes["direct"], f"{name}: {line}"
            else:
                assert (type(reply), after) == (Error, before), f"{name}: {line}: {reply}"


# Over four shards every transaction takes several round trips.
@pytest.mark.extended_except("1-1-0.05")
@pytest.mark.parametrize(("nodes", "shards", "share"), [(1, 1, 0.05), (3, 1, 1), (1, 4, 0.1), (3, 4, 0.1)])
def test_every_path_behaves_as_the_direct_one(make_cluster, start_proxy, long, nodes, shards, share):
    settings = [f"shards={shards}", "appendfsync=everysec", "enable-debug-command=yes", "write-timeout=60000"]
    cluster = make_cluster(settings).start(nodes)
    matrix = Matrix(cluster, start_proxy(cluster.nodes[0].port).wait_fit(cluster.nodes))
    rng = random.Random(SEED * 10 + shards)
    check_forbidden_commands(matrix, rng)
    check_keyed_commands(matrix, rng, share=1 if long else share)
    check_valid_lines(matrix)
    check_limits(matrix)
    check_large_blocking_commands(matrix, rng)
    cluster.assert_digests_equal()
    check_search_commands(matrix)
    matrix.admin.pipeline([["FLUSHALL"]])
    check_commands_without_keys(matrix, rng)
    cluster.assert_digests_equal()


def test_every_command_goes_through_the_history_and_to_the_standby(make_cluster):
    cluster = make_cluster(["appendfsync=everysec", "enable-debug-command=yes", "write-timeout=60000", "history-keep=600"])
    (east,), _ = start_regions(cluster, 1)
    matrix = Matrix(cluster, None)
    cases = [case for case in keyed_cases(matrix, random.Random(SEED), share=0.2) if case.user == "full"] + valid_cases(matrix)
    for case in cases:
        case.number = next(matrix.numbers)
    keys = [(name, kind) for case in cases for name, (_, kind) in zip(case.key_names(0), case.keys, strict=True)]
    matrix.admin.pipeline([[name if word == "@" else word for word in line] for name, kind in keys for line in TYPES[kind]])
    primary, dumps = Client(east, "full"), [["DUMP", name] for name, _ in keys]

    def moment():
        time, *values, _ = matrix.admin.pipeline([["QUORATE", "SNAPSHOT"], *dumps, ["QUORATE", "SNAPSHOT", "END"]])
        return time, normal(values)

    first, before = moment(), itertools.chain(*matrix.look(cases, 0))
    matrix.admin.pipeline([case.line_for(0) for case in cases])
    second, after = moment(), itertools.chain(*matrix.look(cases, 0))
    changed = [name for (name, _), old, new in zip(keys, before, after, strict=True) if old != new]
    assert len(changed) > 50
    newest = primary.pipeline([["QUORATE", "HISTORY", name, "COUNT", 1] for name in changed])
    unlisted = {name for name, changes in zip(changed, newest, strict=True) if changes[0][1] <= first[0]}
    assert [(case.line, case.keys) for case in cases if unlisted & set(case.key_names(0))] == []
    primary.pipeline([["FLUSHALL"]])
    for client, (time, values) in itertools.product((primary, matrix.admin), (first, second)):
        assert normal(client.pipeline([["QUORATE", "AT", time, *dump] for dump in dumps])) == values
