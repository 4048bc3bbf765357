"""What cluster clients see: `cluster-enabled yes`, connections with redirects, and READONLY on a primary."""

import subprocess

import pytest
from support.cluster import SLOW_ELECTIONS, Cluster, binary, eventually
from support.resp_client import ErrorReply, as_map
from support.shards import KEYS, call_whole, wait_for_primaries

LIBRARY = "#!lua name=lib\nredis.register_function('one', function() return 1 end)"
LAYOUTS = {
    "shared": (3, 3, ["shards=4", "shard-logs=shared"]),
    "separate": (3, 2, ["shards=2", "shard-logs=separate"]),
    "groups": (5, 5, ["shards=10", "shard-logs=shared", "shard-placement=spread", "shard-groups=2"]),
}


@pytest.fixture(scope="module", params=["shared", "separate", pytest.param("groups", marks=pytest.mark.extended)])
def layout(request, tmp_path_factory):
    nodes, primaries, settings = LAYOUTS[request.param]
    with Cluster(tmp_path_factory.mktemp("cluster-mode"), [*SLOW_ELECTIONS, "cluster-enabled=yes", *settings]) as cluster:
        while len(cluster.nodes) < nodes:
            cluster.add().wait_answers()
        cluster.primaries = wait_for_primaries(cluster, primaries)
        yield cluster
        cluster.assert_digests_equal()
        assert not cluster.complaints()


@pytest.fixture
def filled(layout, show_logs_of):
    show_logs_of(layout)
    call_whole(layout.nodes[0], "FLUSHALL")
    call_whole(layout.nodes[0], "MSET", *[word for key in KEYS for word in (key, 1)])
    return layout


def scan(node, command="SCAN", *options):
    keys, cursor = [], None
    with node.connect() as c:
        while cursor != b"0":
            cursor, page = c.call(command, cursor or 0, "COUNT", 40, *options)
            keys += page
    return sorted(keys)


def own_keys(node):
    """The keys that a node does not redirect."""
    with node.connect() as c:
        replies = c.pipeline([("EXISTS", key) for key in KEYS])
    return [key for key, reply in zip(KEYS, replies, strict=True) if not isinstance(reply, ErrorReply)]


def test_each_node_has_one_role_in_every_reply(filled):
    node, primaries = filled.nodes[-1], {node.port for node in filled.primaries}
    shards = [as_map(shard) for shard in node.call("CLUSTER", "SHARDS")]
    members = [[as_map(member) for member in shard["nodes"]] for shard in shards]
    assert sorted(member["port"] for group in members for member in group) == sorted(node.port for node in filled.nodes)
    assert {group[0]["port"] for group in members} == primaries and len(shards) == len(primaries)
    bounds = [[shard["slots"][at : at + 2] for at in range(0, len(shard["slots"]), 2)] for shard in shards]
    from_shards = sorted([*pair, *(member["port"] for member in group)] for pairs, group in zip(bounds, members, strict=True) for pair in pairs)
    assert [[first, last, *(row[1] for row in rows)] for first, last, *rows in node.call("CLUSTER", "SLOTS")] == from_shards
    assert sum(last - first + 1 for first, last, *_ in from_shards) == 16384
    lines = {line.split()[0]: line.split() for line in node.call("CLUSTER", "NODES").decode().splitlines()}
    for primary, *replicas in members:
        assert [lines[member["id"]][3] for member in (primary, *replicas)] == ["-", *[primary["id"]] * len(replicas)]
        assert len(node.call("CLUSTER", "REPLICAS", primary["id"])) == len(replicas)
    assert f"cluster_size:{len(primaries)}\r".encode() in node.call("CLUSTER", "INFO")
    assert len({node.call("CLUSTER", "MYSHARDID") for node in filled.nodes}) == len(primaries)
    for node in filled.nodes:
        info, role = node.info("default"), "master" if node.port in primaries else "slave"
        assert (info["cluster_enabled"], info["redis_mode"], info["role"], node.call("ROLE")[0].decode()) == ("1", "cluster", role, role)
        assert as_map(node.call("HELLO"))["mode"] == "cluster"


def test_each_primary_answers_for_its_own_keys(filled):
    for node in filled.primaries:
        own = own_keys(node)
        assert 0 < len(own) < len(KEYS)
        with node.connect() as c:
            size, _, keys, key, pong = c.pipeline([("DBSIZE",), ("SET", own[0], 2), ("KEYS", "*"), ("RANDOMKEY",), ("PING",)])
        assert (size, sorted(keys), scan(node), pong) == (len(own), own, own, "PONG") and key in own
        assert node.info("keyspace")["db0"].startswith(f"keys={len(own)},")
        assert [node.call("CLUSTER", "COUNTKEYSINSLOT", node.call("CLUSTER", "KEYSLOT", key)) > 0 for key in KEYS[:9]] == [key in own for key in KEYS[:9]]
        assert scan(node, "CLUSTERSCAN") == KEYS and call_whole(node, "DBSIZE") == len(KEYS)
    for node in filled.others(*filled.primaries):
        primary = next(other for other in filled.nodes if other.port == node.call("ROLE")[2])
        assert scan(node) == own_keys(primary)
    assert scan(node, "CLUSTERSCAN", "SLOT", node.call("CLUSTER", "KEYSLOT", "key:7")) == [b"key:7"]
    with pytest.raises(ErrorReply, match="invalid cursor"):
        node.call("SCAN", "x")


def test_expired_keys_are_not_counted(filled):
    for key in KEYS[:50]:
        call_whole(filled.nodes[0], "PEXPIRE", key, 1)
    eventually(lambda: not call_whole(filled.nodes[0], "EXISTS", *KEYS[:50]), "they expire")
    assert sum(node.call("DBSIZE") for node in filled.primaries) == len(KEYS) - 50


@pytest.mark.parametrize("lines", [[["FLUSHALL"]], [["FLUSHDB", "ASYNC"]], [["MULTI"], ["FLUSHALL", "SYNC"], ["EXEC"]]], ids=["all", "db", "multi"])
def test_a_primary_flushes_only_its_own_slots(filled, lines):
    for node in filled.others(*filled.primaries):
        with pytest.raises(ErrorReply, match="READONLY"):
            node.call("FLUSHALL")
    filled.nodes[0].call("FT.CREATE", "i", "SCHEMA", "a", "TAG")
    left = set(KEYS)
    for node in filled.primaries:
        with node.connect() as c:
            assert c.pipeline(lines)[-1] in ("OK", ["OK"])
        left -= set(own_keys(node))
        assert set(call_whole(node, "KEYS", "*")) == left
    assert not left
    assert node.call("FT._LIST") == []


def test_acl_rules_apply(filled):
    node = filled.primaries[0]
    node.call("ACL", "SETUSER", "limited", "on", "nopass", "~*", "+dbsize", "+scan", "+flushdb")
    with node.connect() as c:
        c.call("AUTH", "limited", "x")
        assert c.call("DBSIZE") == len(own_keys(node))
        lines = [("KEYS", "*"), ("CLUSTERSCAN", 0), ("FLUSHALL",), ("FUNCTION", "DELETE", "lib"), ("QUORATE", "REDIRECT", "OFF")]
        assert [reply.code for reply in c.pipeline(lines)] == ["NOPERM"] * len(lines)
        assert c.pipeline([("FLUSHDB",), ("DBSIZE",)]) == ["OK", 0]


def test_every_primary_accepts_the_same_library(filled):
    def on_all(*line):
        return [node.call("FUNCTION", *line) for node in filled.primaries]

    node, count = filled.primaries[0], len(filled.primaries)
    assert on_all("LOAD", LIBRARY) == [b"lib"] * count
    payload = node.call("FUNCTION", "DUMP")
    with pytest.raises(ErrorReply, match="already exists"):
        node.call("FUNCTION", "LOAD", LIBRARY.replace("1", "2"))
    with pytest.raises(ErrorReply, match="already exists"):
        call_whole(node, "FUNCTION", "LOAD", LIBRARY)
    assert on_all("DELETE", "lib") == on_all("RESTORE", payload) == ["OK"] * count
    assert call_whole(node, "FCALL", "one", 1, "key:1") == 1
    on_all("LOAD", "REPLACE", LIBRARY.replace("1", "2"))
    with pytest.raises(ErrorReply, match="already exists"):
        node.call("FUNCTION", "RESTORE", payload)
    on_all("FLUSH")
    (sha,) = {node.call("SCRIPT", "LOAD", "return 3") for node in filled.primaries}
    assert {node.call("SCRIPT", "SHOW", sha) for node in filled.nodes} == {b"return 3"}


def test_subscribers_of_all_primaries_get_each_notification_once(filled):
    first = filled.primaries[0]
    first.call("CONFIG", "SET", "notify-keyspace-events", "Eg")
    for node in filled.primaries:
        # A follower publishes events when it applies them. This read waits for those of the last round.
        call_whole(node, "EXISTS", *KEYS[:30])
        with node.connect() as part, node.connect() as whole:
            whole.call("QUORATE", "REDIRECT", "OFF")
            for c in (part, whole):
                c.call("SUBSCRIBE", "__keyevent@0__:expire")
                c.call("SUBSCRIBE", "end")
            assert [other.call("PUBSUB", "NUMSUB", "end")[1] > 0 for other in filled.nodes].count(True) == 1
            for key in KEYS[:30]:
                call_whole(node, "EXPIRE", key, 1000)
            node.call("PUBLISH", "end", "end")
            heard = [sorted(iter(lambda: c.receive()[2], b"end")) for c in (part, whole)]
            assert heard == [[key for key in own_keys(node) if key in KEYS[:30]], KEYS[:30]]
        eventually(lambda: node.call("PUBSUB", "CHANNELS") == [], "the subscribers are gone")
    first.call("CONFIG", "SET", "notify-keyspace-events", "")


def test_readonly_has_no_effect_on_a_primary(filled):
    for node in filled.nodes:
        with node.connect() as c:
            replies = c.pipeline([("READONLY",), *[("GET", key) for key in KEYS]])[1:]
        served = [key for key, reply in zip(KEYS, replies, strict=True) if reply == b"1"]
        assert served == (own_keys(node) if node in filled.primaries else KEYS)


def test_the_proxy_and_the_subcommands_see_the_whole_database(filled, tmp_path_factory, start_proxy):
    node = filled.primaries[0]
    with start_proxy(node.port).wait_fit(filled.nodes).connect() as c:
        for _ in range(2):
            assert c.call("DBSIZE") == len(KEYS) and b"cluster_enabled:0" in c.call("INFO", "cluster")
            c.call("RESET")
    with Cluster(tmp_path_factory.mktemp("copy")) as other:
        copy = other.start(1).nodes[0]
        copy.call("MSET", *[word for key in KEYS for word in (key, 1)])
        compare = [binary(), "compare", f"redis://127.0.0.1:{node.port}", f"redis://127.0.0.1:{copy.port}"]
        done = subprocess.run(compare, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(("shards", "logs"), [(1, "shared"), *(pytest.param(3, logs, marks=pytest.mark.extended) for logs in ("shared", "separate"))])
def test_reads_of_a_former_primary_stay_linearizable_after_readonly(make_cluster, shards, logs):
    def is_linearizable(node, c):
        """Only reads that wait for a read index are counted."""
        before = int(node.info("stats")["quorate_reads"])
        c.pipeline([("GET", "k")] * 50)
        return int(node.info("stats")["quorate_reads"]) - before >= 50

    def primary():
        rows, slot = cluster.nodes[0].call("CLUSTER", "SLOTS"), cluster.nodes[0].call("CLUSTER", "KEYSLOT", "k")
        return next(node for row in rows for node in cluster.nodes if row[0] <= slot <= row[1] and node.port == row[2][1])

    cluster = make_cluster([*SLOW_ELECTIONS, f"shards={shards}", f"shard-logs={logs}"]).start(3)
    eventually(lambda: len({row[2][1] for row in cluster.nodes[0].call("CLUSTER", "SLOTS")}) == shards, "the primaries are spread")
    old = primary()
    with old.connect() as c:
        c.call("READONLY")
        eventually(lambda: is_linearizable(old, c), "the primary reads linearizably")
        old.call("QUORATE", "NODE", "DRAIN", old.number, timeout=60)
        eventually(lambda: primary() is not old, "another node is the primary")
        with old.connect() as follower_reads:
            eventually(lambda: follower_reads.call("READONLY") and not is_linearizable(old, follower_reads), "a new READONLY reads locally", 60)
        eventually(lambda: is_linearizable(old, c), "the earlier connection reads linearizably")
