"""Slots and ranges of keys that move because somebody says so, or by themselves; and clients that follow them."""

import contextlib
import subprocess
import time

import pytest
import redis
from support.cluster import REPOSITORY, eventually
from support.load import Load
from support.resp_client import ErrorReply, as_map

pytestmark = [pytest.mark.slow_elections, pytest.mark.separate_logs]


def ask(node, line):
    return node.call("QUORATE", *line.split(), timeout=60)


def settle(node):
    eventually(lambda: node.status()["slots-to-move"] == 0, "all has moved", timeout=120)


def keys(node):
    return [as_map(shard)["keys"] for shard in ask(node, "SHARDS")]


def fill(node, name, count, size=100):
    for begin in range(0, count, 100):
        node.call("MSET", *(word for n in range(begin, begin + 100) for word in (f"{name}{n}", "v" * size)))


@pytest.fixture
def node(make_cluster):
    return make_cluster(["shards=3"]).start(1).nodes[0]


def test_ranges_go_by_rule_and_back(node):
    fill(node, "user:", 300)
    eventually(lambda: sum(keys(node)) == 300, "all parts are done")
    hashed = keys(node)
    for move in ("user:0..100 TO 1", "user:100.. TO 2", "user:90..120 TO 0"):
        ask(node, f"SLOTS MOVE {move}")
    settle(node)
    node.kill()
    node.restart()
    assert keys(node) == [30, 90, 180]
    assert [row[1::2] for row in ask(node, "SLOTS")[3:]] == [[b"user:0..90", 1], [b"user:90..120", 0], [b"user:120..", 2]]
    assert ask(node, "SLOTS OF {user:7}:cart") == 1
    assert node.call("CLUSTER", "GETKEYSINSLOT", node.call("CLUSTER", "KEYSLOT", "user:7"), 9) == [b"user:7"]
    wrong = {"user:a..m TO 1": "another way", "0-99 TO 3": "no such shard", "0-16384 TO 1": "16383", "5 TO HASH": "only ranges", "5": "usage"}
    for move, why in wrong.items():
        with pytest.raises(ErrorReply, match=why):
            ask(node, f"SLOTS MOVE {move}")
    ask(node, "SLOTS MOVE user:0.. TO HASH")
    settle(node)
    assert keys(node) == hashed and len(ask(node, "SLOTS")) == 3


def test_a_slow_move_tells_how_far_it_is_and_can_be_cancelled(node):
    fill(node, "k", 3000)
    node.call("CONFIG", "SET", "move-rate", "4kb")
    ask(node, "SLOTS MOVE 0-16383 TO 0")
    eventually(lambda: as_map(ask(node, "REBALANCE STATUS"))["seconds-left"], "it knows its pace")
    with pytest.raises(ErrorReply, match="slots are moving"):
        ask(node, "REBALANCE")
    ask(node, "REBALANCE CANCEL")
    settle(node)
    assert 0 < as_map(ask(node, "REBALANCE PLAN"))["slots"] < 10_000 and node.call("DBSIZE") == 3000
    node.call("CONFIG", "SET", "move-rate", "32mb")
    ask(node, "REBALANCE")
    settle(node)
    assert as_map(ask(node, "REBALANCE PLAN")) == {"slots": 0, "moves": []}
    assert b"cancelled" in as_map(ask(node, "REBALANCE STATUS"))["history"][-2]


def test_a_number_of_shards_that_was_cancelled_can_be_asked_for_again(node):
    fill(node, "k", 3000)
    node.call("CONFIG", "SET", "move-rate", "4kb")
    ask(node, "SHARDS 2")
    eventually(lambda: as_map(ask(node, "REBALANCE STATUS"))["seconds-left"], "it moves")
    ask(node, "REBALANCE CANCEL")
    settle(node)
    assert len(keys(node)) == 3
    node.call("CONFIG", "SET", "move-rate", "32mb")
    ask(node, "SHARDS 2")
    eventually(lambda: len(keys(node)) == 2, "the third shard has given all")


@pytest.mark.extended
def test_a_few_large_values_among_many_small_ones_count(node):
    fill(node, "k", 30_000, size=1)
    tags = [tag for tag in range(100) if ask(node, f"SLOTS OF {tag}") == 1][:12]
    for tag in tags:
        node.call("SET", tag, "v" * 2_000_000)
    eventually(lambda: 24e6 < as_map(ask(node, "SHARDS")[1])["bytes"] < 28e6, "the shard tells its bytes")
    ask(node, "REBALANCE BY BYTES")
    settle(node)
    shards = [ask(node, f"SLOTS OF {tag}") for tag in tags]
    assert all(3 <= shards.count(shard) <= 5 for shard in range(3)), shards


def test_one_slot_moves_in_pieces_and_goes_on_after_a_restart(node):
    fill(node, "{b}", 2000)
    node.call("CONFIG", "SET", "move-rate", "4kb")
    ask(node, f"SLOTS MOVE {node.call('CLUSTER', 'KEYSLOT', 'b')} TO 2")
    eventually(lambda: 0 < keys(node)[2] < 2000, "it is in two shards")
    node.kill()
    node.restart()
    assert node.call("EXISTS", *(f"{{b}}{n}" for n in range(2000))) == node.call("DBSIZE") == 2000
    node.call("CONFIG", "SET", "move-rate", "32mb")
    eventually(lambda: keys(node) == [0, 0, 2000], "it has moved")
    fill(node, "k", 4000)
    settle(node)
    ask(node, "REBALANCE BY BYTES")
    settle(node)
    assert all(1600 < count < 2400 for count in keys(node)), keys(node)


def test_when_no_slot_is_left_to_move_each_key_is_counted_once(node):
    fill(node, "{b}", 500)
    assert node.call("DBSIZE") == 500
    slot = node.call("CLUSTER", "KEYSLOT", "b")
    with node.connect() as connection:
        for to in [1, 2, 0] * 10:
            ask(node, f"SLOTS MOVE {slot} TO {to}")
            deadline = time.monotonic() + 120
            # Without a pause: the shards carry a move out a moment after each other.
            while as_map(connection.call("QUORATE", "STATUS"))["slots-to-move"]:
                assert time.monotonic() < deadline, "it does not move"
            counted = [as_map(shard)["keys"] for shard in connection.call("QUORATE", "SHARDS")]
            assert counted == [500 * (shard == to) for shard in range(3)]


def test_hot_keys_are_found_from_any_node_and_part_by_themselves(make_cluster):
    one, other = make_cluster(["shards=2"]).start(2).nodes
    assert ask(one, "SLOTS OF b") == ask(one, "SLOTS OF c") == 0
    with other.connect() as connection:
        connection.call("READONLY")

        def under_load(condition):
            eventually(lambda: connection.pipeline([("GET", "b"), ("GET", "c")] * 2000) and condition(), "it shows", timeout=90)

        under_load(lambda: {as_map(row)["key"] for row in ask(one, "HOTKEYS 2")} == {"b", "c"})
        assert {as_map(row)["slot"] for row in ask(one, "HOTSLOTS 2")} == {3300, 7365}
        one.call("CONFIG", "SET", "balance-after", 1)
        under_load(lambda: ask(one, "SLOTS OF b") != ask(one, "SLOTS OF c"))
    assert "by themselves: shard 0 has" in str(ask(one, "REBALANCE STATUS"))


def test_only_who_asks_is_redirected(cluster):
    node = cluster.others(cluster.leader())[0]
    with node.connect() as connection:
        connection.call("QUORATE", "REDIRECT", "ON")

        def is_sent_to_the_leader():
            replies = connection.pipeline([("SET", "b", 1), ("GET", "b")])
            return [str(reply) for reply in replies] == [f"MOVED 3300 127.0.0.1:{cluster.leader().port}"] * 2

        eventually(is_sent_to_the_leader, "it is redirected")
        assert node.call("SET", "b", 2) == "OK"
        assert connection.pipeline([("MULTI",), ("INCR", "b"), ("EXEC",), ("READONLY",), ("GET", "b")])[2:] == [[3], "OK", b"3"]
        assert connection.pipeline([("RESET",), ("INCR", "b")]) == ["RESET", 4]


IOREDIS = """
const cluster = new (require("ioredis").Cluster)([{ host: "127.0.0.1", port: Number(process.argv[1]) }]);
let goesOn = true;
process.stdin.on("end", () => (goesOn = false)).resume();
(async () => {
    for (let n = 0; goesOn; n++) require("assert").equal(await cluster.incr(`io${n % 50}`), Math.floor(n / 50) + 1);
    cluster.disconnect();
})();
"""


@pytest.mark.extended
@pytest.mark.parametrize("redirect", ["no", "yes"])
def test_cluster_clients_see_no_error_while_it_grows_and_shrinks(make_cluster, redirect):
    cluster = make_cluster(["shards=1", "write-timeout=30000"]).start(3)
    node, counted = cluster.nodes[1], [0]
    fill(node, "k", 2000)

    def tool(program, *args):
        ended = subprocess.run([program, "-p", str(node.port), *args], capture_output=True, text=True, timeout=120, check=True)
        assert "rror" not in ended.stderr + ended.stdout
        return ended.stdout

    # Each write of the load is one more key to move.
    with Load(cluster.nodes, clients=3, gap=0.05) as load, contextlib.ExitStack() as stack:
        eventually(lambda: load.flowing(None, 0), "they are connected without redirects")
        for each in cluster.nodes:
            each.call("CONFIG", "SET", "redirect", redirect, "move-rate", "512kb")
        client = stack.enter_context(redis.RedisCluster(host=node.host, port=node.port, socket_timeout=60))
        ioredis = stack.enter_context(subprocess.Popen(["node", "-e", IOREDIS, str(node.port)], cwd=REPOSITORY / "tests/compat", stdin=subprocess.PIPE))

        def work():
            counted[0] += 1
            pipeline = client.pipeline()
            for n in range(10):
                pipeline.incr(f"py{n}")
            assert [*pipeline.execute(), int(tool("redis-cli", "-c", "INCR", "cli"))] == counted * 11

        for count in (4, 1):
            ask(node, f"SHARDS {count}")
            if count == 1:
                tool("redis-benchmark", "--cluster", "-q", "-c", "6", "-n", "600", "-t", "set,get")
            while node.status()["slots-to-move"]:
                work()
            # With redirects, the shards of a primary are listed as one.
            assert len(keys(node)) == count >= len(node.call("CLUSTER", "SHARDS")) >= (1 if redirect == "yes" else count)
            cluster.wait_spread()
        ioredis.stdin.close()
        assert ioredis.wait(60) == 0
    node.call("CONFIG", "SET", "redirect", "no")
    assert not load.errors() and len(node.call("KEYS", "k[0-9]*")) == 2000
    load.assert_kept(node)
