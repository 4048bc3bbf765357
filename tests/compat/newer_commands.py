"""Seeded random commands for what Redis has added since 7.2, with boundary values. `newer_run.py` compares their results.

Each family is a function from a `Dice` to one command. No reply may depend on the clock: times are past or far away, and streams
have ids in the future, so that `*` gives the next sequence number.
"""

from collections.abc import Callable, Sequence

from differential.words import Words

Command = list[bytes | str | int]

# Seconds since 1970, in the year 2096.
FAR = 4_000_000_000
MAX = 2**63 - 1
EDGES = [0, 1, -1, 2, 2**31 - 1, 2**31, 2**32, 2**46 - 1, 2**46, (2**46 - 1) // 1000, 2**46 // 1000 + 1, 2**48, MAX // 1000 + 1, MAX - 1, MAX, MAX + 1]
EDGES += [-MAX, -MAX - 1, -MAX - 2, "", " ", "x", "1.5", "+1", "01", "-0", "1e3", "inf", "-inf", "nan", "*", "-", "+", "x" * 70]
FLOATS = ["0.1", "0.2", "-0.3", "1.5", "5", "-7", "1e-17", "1e-30", "1e17", "1e20", "1e308", "1e4932", "-1e4932", "1e5000", "0x1.8p1", "inf", "-inf", "-0"]
# Values, and the digests of the first two.
VALUES = ["hello", "v", "", 0, 1, 7, -7, 150, MAX, -MAX - 1, "1.5", "1e4932", "inf"]
DIGESTS = ["9555e8555c62dcfd", "9555E8555C62DCFD", "f7042be43fb80714", "0" * 16, "z" * 16, "9555e8555c62dcf", "09555e8555c62dcfd"]
STREAMS, GROUPS = ["x:0", "x:1"], ["g", "h"]
HOUR_MS = 3_600_000


class Dice(Words):
    """Random words."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.unused_hours = self.sample(range(24, 400_000), 30_000)

    def hours(self) -> int:
        """A different number each time, so that the order of two relative times does not depend on when they were sent."""
        return self.unused_hours.pop()

    def edge(self, usual: bytes | str | int, chance: float = 0.1) -> bytes | str | int:
        return self.choice(EDGES) if self.random() < chance else usual

    def time(self, unit: str) -> bytes | str | int:
        """The argument of EX, PX, EXAT or PXAT."""
        seconds = self.choice([1, FAR, FAR + 1, FAR + 2, FAR + 3]) if unit.endswith("AT") else self.hours() * 3600
        return self.edge(seconds * 1000 if unit.startswith("P") else seconds)

    def expiry(self, other: str) -> Command:
        unit = self.choice(["EX", "PX", "EXAT", "PXAT", other, None])
        return [] if unit is None else [self.case(unit)] if unit == other else [self.case(unit), self.time(unit)]

    def options(self, *options: Sequence[bytes | str | int]) -> Command:
        """The options in any order. Now and then one comes twice."""
        chosen = [*options, *self.maybe(self.choice(options), chance=0.04)]
        self.shuffle(chosen)
        return [word for option in chosen for word in option]

    def one(self, *words: str, chance: float = 0.6) -> Command:
        """At most one of the words; seldom two."""
        return [*self.maybe(self.case(self.choice(words)), chance=chance), *self.maybe(self.choice(words), chance=0.03)]

    def entry(self) -> str:
        return f"{FAR * 1000}-{self.randint(1, 22)}"

    def ids(self) -> Command:
        ids = [self.edge(self.entry(), 0.02) for _ in range(self.randint(1, 4))]
        return [self.case("ids"), self.edge(len(ids), 0.04), *ids]

    def stream(self) -> bytes:
        return self.key("x", len(STREAMS))

    def damaged(self, command: Command) -> Command:
        """The command; now and then with a word removed, added, replaced or repeated."""
        roll, words, at = self.random(), list(command), self.randrange(1, len(command))
        if roll < 0.03:
            del words[at]
        elif roll < 0.05:
            words.insert(at + 1, self.choice(EDGES))
        elif roll < 0.08:
            words[at] = self.choice(EDGES)
        elif roll < 0.1:
            words.append(words[at])
        return words


def strings(r: Dice) -> Command:
    key = r.key("s", 3)

    def condition() -> Command:
        word = r.choice(["IFEQ", "IFNE", "IFDEQ", "IFDNE"])
        return [r.case(word), r.choice(DIGESTS if word.startswith("IFD") else VALUES[:4])]

    def increx(option: str, number: Callable[[], bytes | str | int]) -> Command:
        by = r.maybe(r.case(option), number(), chance=0.9)
        bounds = [r.maybe("LBOUND", number(), chance=0.4), r.maybe("UBOUND", number(), chance=0.4)]
        expiry = r.expiry("PERSIST")
        return ["INCREX", key, *r.options(by, *bounds, r.maybe("SATURATE", chance=0.5), expiry, r.maybe("ENX", chance=0.3 if expiry else 0.03))]

    pairs = [word for _ in range(r.randint(1, 3)) for word in (r.key("s", 4), r.choice(VALUES))]
    return r.choice([
        lambda: ["SET", key, r.choice(VALUES), *r.maybe("EXAT", FAR)],
        lambda: ["SET", key, r.choice(VALUES[:2])],
        lambda: ["SET", key, r.randint(-20, 20)],
        lambda: ["SET", key, r.choice(VALUES), *r.options(condition(), r.maybe("GET"), r.expiry("KEEPTTL"), r.one("NX", "XX", chance=0.03))],
        lambda: ["DELEX", key, *r.maybe(*condition(), chance=0.8)],
        lambda: ["DIGEST", key],
        lambda: ["BITOP", r.case(r.choice(["diff", "diff1", "andor", "one"])), key, *(r.key("s", 4) for _ in range(r.randint(1, 4)))],
        lambda: ["MSETEX", r.edge(len(pairs) // 2), *pairs, *r.options(r.one("NX", "XX"), r.expiry("KEEPTTL"))],
        lambda: increx("BYINT", lambda: r.edge(r.randint(-20, 20), 0.2)),
        lambda: increx("BYINT", lambda: r.choice([MAX, -MAX - 1, MAX - 7, -MAX + 7, 0, 9, -9])),
        lambda: increx("BYFLOAT", lambda: r.edge(r.choice(FLOATS))),
    ])()


def hashes(r: Dice) -> Command:
    key, names = r.key("h", 3), [f"f{r.randrange(5)}" for _ in range(r.randint(1, 3))]
    count = [r.case("fields"), r.edge(len(names), 0.04)]
    fields, pairs = [*count, *names], [word for name in names for word in (name, r.choice(VALUES))]
    name, unit = r.choice([("HEXPIRE", "EX"), ("HPEXPIRE", "PX"), ("HEXPIREAT", "EXAT"), ("HPEXPIREAT", "PXAT")])
    return r.choice([
        lambda: ["HSET", key, *pairs],
        lambda: [*r.choice([["HINCRBY"], ["HINCRBYFLOAT"], ["HSETNX"]]), key, names[0], 1],
        *[lambda: [name, key, r.time(unit), *r.options(r.one("NX", "XX", "GT", "LT"), fields)]] * 4,
        *[lambda: [r.choice(["HTTL", "HPTTL", "HEXPIRETIME", "HPEXPIRETIME"]), key, *fields]] * 2,
        lambda: [r.choice(["HPERSIST", "HGETDEL"]), key, *fields],
        lambda: ["HGETEX", key, *r.options(r.expiry("PERSIST"), fields)],
        *[lambda: ["HSETEX", key, *r.options(r.one("FNX", "FXX", chance=0.4), r.expiry("KEEPTTL"), [*count, *pairs])]] * 2,
        lambda: ["HSCAN", key, 0, *r.options(["NOVALUES"], r.maybe("MATCH", "f[0-2]"), ["COUNT", 1000])],
    ])()


def sorted_sets(r: Dice) -> Command:
    keys = [r.key("z", 4) for _ in range(r.randint(1, 3))]
    weights = r.maybe("WEIGHTS", *(r.choice([1, 2, -3, 0, "0.5", "inf", "-inf", "1e308"]) for _ in keys), chance=0.5)
    aggregate = ["AGGREGATE", r.case("count")]
    return r.choice([
        ["ZADD", keys[0], r.randint(-5, 5), f"m{r.randrange(4)}", r.choice(["inf", "-inf", 1]), f"m{r.randrange(4)}"],
        [r.choice(["ZUNION", "ZINTER"]), len(keys), *keys, *r.options(weights, aggregate, r.maybe("WITHSCORES", chance=0.8))],
        [r.choice(["ZUNIONSTORE", "ZINTERSTORE"]), r.key("z", 4), len(keys), *keys, *r.options(weights, aggregate)],
    ])


def streams(r: Dice) -> Command:
    key, group, consumer = r.stream(), r.choice(GROUPS), r.choice(["c", "d"])
    mode = r.one("KEEPREF", "DELREF", "ACKED", "ACKED", chance=0.8)

    def trim() -> Command:
        how = r.maybe(r.choice("=~"), chance=0.5)
        to = ["MAXLEN", *how, r.edge(r.randint(3, 20), 0.05)] if r.random() < 0.6 else ["MINID", *how, r.edge(r.entry(), 0.05)]
        return [*to, *r.maybe("LIMIT", r.edge(r.randint(0, 9)), chance=0.5 if how == ["~"] else 0.02)]

    def xadd() -> Command:
        name = r.edge(r.choice("pq"), 0.05)
        producer = r.choice([[], ["IDMP", name, r.edge(r.randrange(4), 0.05)], ["IDMPAUTO", name]])
        pairs = r.sample([("a", 1), ("a", 2), ("b", 1)], r.randint(1, 3))
        options = r.options(mode, producer, r.maybe(*trim()), r.maybe("NOMKSTREAM"))
        return ["XADD", key, *options, "*" if r.random() < 0.95 else f"{FAR * 1000}-*", *(word for pair in pairs for word in pair)]

    def xnack() -> Command:
        options = r.options(r.ids(), r.maybe("RETRYCOUNT", r.edge(r.randrange(4), 0.3)), r.maybe("FORCE"))
        return ["XNACK", key, group, r.case(r.choice(["SILENT", "FAIL", "FATAL"])), *options]

    def xreadgroup(claim: Command, start: str) -> Command:
        options = r.options(claim, r.maybe("COUNT", r.randint(1, 5), chance=0.6), r.maybe("NOACK", chance=0.2))
        return ["XREADGROUP", "GROUP", group, consumer, *options, "STREAMS", key, start]

    settings = [r.maybe("IDMP-DURATION", r.edge(r.choice([86400, 86401, 5000]), 0.2), chance=0.6)]
    settings += [r.maybe("IDMP-MAXSIZE", r.edge(r.choice([1, 3, 10000, 10001])), chance=0.7)]
    return r.choice([
        *[xadd] * 4,
        lambda: ["XTRIM", key, *r.options(trim(), mode)],
        lambda: ["XDELEX", key, *r.options(mode, r.ids())],
        lambda: ["XACKDEL", key, group, *r.options(mode, r.ids())],
        lambda: ["XACK", key, group, *(r.entry() for _ in range(8))],
        xnack,
        lambda: xreadgroup([], r.choice([">", ">", "0"])),
        lambda: xreadgroup(["CLAIM", r.choice([0, HOUR_MS, HOUR_MS, MAX, -1, "x"])], r.choice([">", ">", ">", "0"])),
        lambda: ["XCLAIM", key, group, consumer, 0, r.entry(), "TIME", r.hours(), *r.maybe("JUSTID")],
        lambda: r.choice([["XAUTOCLAIM", key, group, consumer, HOUR_MS, 0, "COUNT", 2], ["XPENDING", key, group], ["XDEL", key, r.entry()]]),
        lambda: ["XREAD", *r.maybe("COUNT", 2), "STREAMS", key, r.stream(), "+", r.choice(["+", "$", r.entry()])],
        lambda: ["XCFGSET", key, *(r.options(*settings) or ["IDMP-MAXSIZE", 3])],
    ])()


def new_streams(r: Dice) -> list[Command]:
    """Commands that replace the streams by new ones, of which each group has read a part and acknowledged some of that."""
    commands: list[Command] = [["DEL", *STREAMS]]
    for key in STREAMS:
        commands += [["XADD", key, f"{FAR * 1000}-{n}", "n", n] for n in range(1, 17)]
        for group in GROUPS:
            commands += [["XGROUP", "CREATE", key, group, 0], ["XREADGROUP", "GROUP", group, "c", "COUNT", r.randint(8, 16), "STREAMS", key, ">"]]
            commands += [["XACK", key, group, *(r.entry() for _ in range(30))]]
    return commands


def scripts(r: Dice) -> Command:
    """A script that changes settings of a `cjson` of its own, and then encodes or decodes. Redis keeps those of the global one."""
    functions = "encode_max_depth decode_max_depth encode_number_precision encode_invalid_numbers decode_invalid_numbers encode_keep_buffer"
    functions += " encode_sparse_array decode_array_with_array_mt"
    arguments = ["nil", "true", "false", "'on'", "'off'", "'null'", "'x'", "0", "1", "2", "3.9", "'4'", "14", "15", "-1", "2^31", "{}"]
    values = ["{0/0,1/0,-1/0}", "math.pi", "{{{1}}}", "{[1]=1,[12]=2}", "{[3]=1}", "{[1/0]=1}", "{}", "setmetatable({a=1},{__is_cjson_array=true})"]
    texts = ["[]", '{"a":[[]]}', "[[[1]]]", "+1", "01", "-01", "0x1F", "0x1.8p1", "0x", "inf", "-Infinity", "infx"]
    texts += ["nan", "NaN(1)", "1e999", "1e", "1.", "-.5", "-", "+", "1.5.5", "i"]
    calls = [(r.choice(functions.split()), ",".join(r.choices(arguments, k=r.choice([0, 1, 1, 1, 1, 1, 2, 3, 4])))) for _ in range(4)]
    calls += [("encode", r.choice(values)), ("encode", f"c.decode('{r.choice(texts[:3])}')"), ("decode", f"'{r.choice(texts[3:])}'")]
    steps = "".join(f"note(pcall(function() local a, b, d = c.{name}({given}) return a, b, d end)) " for name, given in calls)
    note = "local function note(...) for i = 1, select('#', ...) do out[#out + 1] = tostring((select(i, ...))) end end"
    return ["EVAL", f"local c, out = cjson.new(), {{}} {note} {steps} return table.concat(out, ' ')", 0]


def clients(r: Dice) -> Command:
    """No connection is old enough."""
    return ["CLIENT", "KILL", *r.options(["MAXAGE", r.choice([86400, 2**31, MAX, MAX + 1, 0, -1, "x"])], r.maybe("SKIPME", "yes"))]


FAMILIES = {family.__name__: family for family in (strings, hashes, sorted_sets, streams, scripts, clients)}
