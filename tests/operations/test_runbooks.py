"""Each page of docs/operations is executed as printed, with one shard and with four. runbook.py explains how to add a page."""

import os
import shutil
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
import runbook_page
from redis.backoff import NoBackoff
from redis.retry import Retry
from runbook import PAGES, Runbook, group
from runbook_hosts import DATA_DIRECTORY, Hosts
from support.backups import KEY_PAIRS, now, ship
from support.clocks import HOUR, YEAR, WallClock, log_ahead
from support.cluster import HTTP_OFFSET, REPOSITORY, SHARDS, eventually
from support.fatal_requests import ENDLESS, FATAL, STEPS_MAX, crash_loop, named_request
from support.injection import require_injectable_bugs
from support.load import Load
from support.mock_s3 import Bucket
from support.resp_client import ErrorReply, as_map
from support.two_regions import confirmed, order, regions

# Pages whose commands need a package, Helm or a release: test_debian_recipe.py, test_kubernetes.py and test_torture_upgrade.py execute them.
ELSEWHERE = {"operations/install.md", "operations/kubernetes.md", "operations/torture.md"}
SCENARIOS = {}
KEYS = [f"user:{n}" for n in range(500)]


def scenario(name):
    return lambda function: SCENARIOS.setdefault(name, function)


def fill(node):
    node.call("MSET", "greeting", "hello", *(word for key in KEYS for word in (key, key)))


def has_keys(node):
    return node.call("MGET", *KEYS) == [key.encode() for key in KEYS]


def assert_healthy(nodes):
    """Three nodes vote, and all of these have the keys of `fill` and the same data."""
    group(nodes).wait_voters(3)
    assert all(map(has_keys, nodes))
    group(nodes).assert_digests_equal()


def shards(node):
    return [as_map(shard) for shard in node.call("QUORATE", "SHARDS")]


def shard_of(node, key):
    return node.call("QUORATE", "SLOTS", "OF", key)


def leaders(node):
    return {shard["leader"] for shard in shards(node)}


def make_leader(node):
    number = node.status()["id"]
    eventually(lambda: node.status()["leader"] == number or not node.call("QUORATE", "FAILOVER", "TO", number), f"{node} leads")


def http(node, path):
    try:
        with urllib.request.urlopen(f"http://{node.host}:{node.port + HTTP_OFFSET}{path}", timeout=10) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def error_of(node, *command):
    try:
        node.call(*command)
    except ErrorReply as error:
        return str(error)
    return ""


@scenario("operations/monitoring.md")
def monitoring(page):
    one, _, _ = page.start_local_cluster()
    fill(one)
    one.call("QADD", "mail", "ann")
    page.step("quorate status")
    page.step("quorate check")
    page.step("ACL SETUSER")
    assert 'queue="mail"' in page.step("/metrics")
    assert one.call("CLIENT", *runbook_page.quotation(page.page, "TRACEPARENT").split()[1:]) == "OK"


@scenario("operations/runbooks/address-change.md")
def address_change(page):
    old = page.start_cluster()
    fill(old[0])
    for node in old:
        node.begin_terminate()
    for node in old:
        node.finish_terminate()
    first = page.launch("10.1.0.1")
    eventually(lambda: page.quotes("no leader answers", first.log()), "the node logs the remedy")
    page.launch("10.1.0.2")
    page.section("Procedure")
    page.section("Verification")
    for node in page.servers[:2]:
        node.wait_ready()
    assert_healthy(page.servers)


@scenario("operations/runbooks/wrong-clock.md")
def wrong_clock(page):
    clock = WallClock(page.hosts.cluster.folder / "clock")
    page.hosts.environment |= clock.environment
    nodes = page.start_cluster()
    fill(nodes[0])
    clock.shift(YEAR)
    eventually(lambda: log_ahead(nodes[0]) > YEAR - HOUR, "the log follows the clocks")
    clock.shift(0)
    page.section("Symptoms")
    token = nodes[0].call("LOCK", "lock:report", 1000)

    page.step("quorate backup")
    page.step("systemctl stop")
    for node in nodes[1:]:
        node.terminate()
    assert "lock:report" in page.section("Reset the time")
    (node,) = page.servers
    assert has_keys(node) and abs(log_ahead(node)) < HOUR
    assert node.call("LOCK", "lock:report", 100) > token
    eventually(lambda: node.call("EXISTS", "lock:report") == 0, "the lock expires")


@scenario("operations/backup-and-restore.md")
def backup(page):
    with Bucket(root="/my-bucket/") as bucket:
        page.hosts.environment |= bucket.environment
        public, secret = KEY_PAIRS[0]
        page.hosts.add_shim("age-keygen", f'if [ "$1" = -o ]; then echo {secret} > "$2"; else echo {public}; fi')
        nodes = page.start_cluster()
        fill(nodes[0])
        page.section("Continuous backups")
        eventually(lambda: len(bucket.keys(".quorate")) == 2, "there is a second base backup")
        page.section("Backups from another host")
        page.section("Encryption")
        ship(*nodes)
        assert page.section("Verify backups").count("whole: 501 keys") == 2 and bucket.keys(".quorate.zst.age")

        page.hosts.path("/mnt/backups").mkdir(parents=True)
        nodes[0].call("CONFIG", "SET", "backup-encrypt-to", "", "backup-to", page.hosts.path("/mnt/backups"))
        # Until the nodes have switched, they report the progress of the bucket.
        eventually(lambda: list(page.hosts.path("/mnt/backups").glob("*.quorate.zst")), "the directory has a base backup")
        ship(*nodes)
    page.placeholders["2026-12-18 10:15:30"] = now()
    nodes[0].call("FLUSHALL")
    ship(*nodes)
    assert "whole: 501 keys" in page.step("--time")
    page.placeholders["48211:3"] = page.step("--deletions").split()[0]
    assert "whole: 501 keys" in page.step("--before")
    page.host = 9
    page.section("Restore to a new cluster")
    assert has_keys(page.servers[-1])
    page.section("Restore keys to a running cluster")
    assert_healthy(nodes)


@scenario("operations/runbooks/disk-full.md")
def disk_full(page):
    nodes = page.start_local_cluster()
    fill(nodes[0])
    nodes[0].call("SET", "large-key", os.urandom(5_000_000))
    for node in nodes:
        assert node.call("EXISTS", "large-key") and node.call("SAVE")

    def used():
        return [sum(file.stat().st_size for file in page.hosts.path(f"node{n}").rglob("*") if file.is_file()) for n in (1, 2, 3)]

    # Only root can fill a small file system, so the limit is raised instead.
    for node in nodes:
        node.call("CONFIG", "SET", "disk-free-min", 2 * shutil.disk_usage(page.hosts.root).free)
    eventually(lambda: all(node.info("persistence")["quorate_writes_refused"] == "1" for node in nodes), "writes are refused")
    before = used()
    assert "quorate_writes_refused:1" in page.section("Symptoms")
    assert has_keys(nodes[0])
    page.section("Free disk space")
    page.section("Delete keys")
    page.section("Verification", exact=True)
    eventually(lambda: all(now < then - 4_000_000 for now, then in zip(used(), before)), "every node frees disk space")
    assert nodes[0].call("SET", "greeting", "again") == "OK" and nodes[0].call("EXISTS", "large-key") == 0
    assert_healthy(nodes)


def discard_as_printed(page, nodes, text):
    """Follows the runbook for the request that the first node has named, which contains `text`."""
    page.hosts.add_shim("journalctl", f"cat {nodes[0].log_path}")
    page.placeholders["8214:3:9f3a12bc"] = named_request(page.step("journalctl"))
    page.step("systemctl restart")
    for node in nodes:
        node.wait_ready()
        assert page.quotes("has discarded request", node.log())
    page.step("sed -i")
    assert text in page.step("discarded-")
    assert_healthy(nodes)


@scenario("operations/runbooks/internal-error.md")
def internal_error(page):
    require_injectable_bugs()
    hosts = page.hosts
    hosts.environment["QUORATE_INJECT_BUG"] = "HandlerPanics"
    nodes = page.start_cluster()
    fill(nodes[0])
    assert page.quotes("ERR internal error", error_of(nodes[0], "APPEND", "panic", "x"))
    eventually(lambda: all(page.quotes("was stopped in entry", node.log()) for node in nodes), "every node logs the panic")
    page.skip("dmesg", "it reads the kernel log of the real host")
    page.section("A command panics")
    # After SAVE, a restart does not execute the command again.
    nodes[2].kill()
    nodes[2].launch().wait_ready()
    assert_healthy(nodes)
    assert nodes[2].log().count("was stopped in entry") == 1

    # With several shards, the entry is not in shard 0.
    key = next(key for key in KEYS if shard_of(nodes[0], key) == page.shards - 1)
    hosts.environment["QUORATE_INJECT_BUG"] = "EntryCrashesProcess"
    for node in nodes:
        node.terminate()
        node.launch().wait_ready()
    with nodes[0].connect() as connection:
        connection.send("EVAL", "redis.call('SET', KEYS[1], ARGV[1])", 1, key, FATAL)
        crash_loop(nodes)
    assert page.quotes("this node is aborting", nodes[0].log())
    discard_as_printed(page, nodes, FATAL)
    assert page.quotes("the previous run", nodes[0].log())

    discarded = named_request(nodes[0].log())
    with nodes[0].connect() as connection:
        connection.send("SET", key, FATAL)
        request = crash_loop(nodes, known=[discarded])
    crashed = nodes[0]
    assert page.step("systemctl stop").count("last entry") == 3
    page.host = crashed.on
    page.placeholders["8214:1"] = request.split(":")[0] + ":1"
    page.step("cp -a")
    page.step("--before")
    page.step("systemctl start")
    assert has_keys(crashed) and crashed.call("SET", key, "value") == "OK" and len(crashed.members()) == 1
    page.section("Verification")
    hosts.reset(panics_expected=True)


@scenario("operations/runbooks/high-latency.md")
def high_latency(page):
    nodes = one, _, far = page.start_cluster(zones="aab")
    fill(one)
    make_leader(far)
    page.section("Writes are slow")
    eventually(lambda: leaders(one) <= {1, 2}, "zone a leads all shards")
    page.section("A follower lags", exact=True)
    page.section("Virtual machines are paused")
    assert all(node.call("CONFIG", "GET", "lease-reads")[1] == b"no" for node in nodes)
    assert_healthy(nodes)
    eventually(lambda: leaders(one) <= {1, 2}, "zone a leads after the restarts, too")
    page.section("Verification")


@scenario("operations/point-in-time-recovery.md")
def point_in_time_recovery(page):
    nodes = one, two, _ = page.start_cluster()
    fill(one)
    one.call("DEL", "greeting")
    one.call("ACL", "SETUSER", "app", "on", "nopass", "~*", "+@all")
    two.call("FLUSHALL")
    one.call("SET", "user:7", "newer")
    page.step("systemctl stop")
    page.step("cp -a")
    page.step("systemctl start")
    page.step("chown")
    deletions = page.step("--deletions")
    assert "keys 500 -> 0" in deletions
    page.placeholders["8:1"] = deletions.split()[0]
    page.step("--into", exact=True)
    page.section("Inspect the earlier state")
    page.section("Prevention")

    (past,) = page.servers
    assert has_keys(past) and past.call("SET", "more", "1") == "OK"
    assert one.call("EXISTS", "more") == 0 and one.call("GETSET", "user:7", "user:7") == b"newer"
    assert_healthy(nodes)
    with one.connect() as app:
        app.call("AUTH", "app", "any")
        assert error_of(app, "FLUSHALL").startswith("NOPERM")


@scenario("operations/maintenance.md")
def maintenance(page):
    graceful_shutdown(page)
    page.hosts.reset()
    rolling_restart(page)


def graceful_shutdown(page):
    one, *others = page.start_local_cluster()
    fill(one)
    make_leader(one)
    with Load(others, clients=2, gap=0.1) as load:
        page.step("shutdown-drain")
        page.step("SHUTDOWN")
        assert one.wait_exit() == 0
        page.section("Graceful shutdown")
    assert not load.errors()
    load.assert_kept(page.servers[-1])
    assert_healthy([page.servers[-1], *others])


def rolling_restart(page):
    nodes = page.start_cluster()
    fill(nodes[0])
    # A node redirects clients only to a member that it has seen respond.
    eventually(lambda: nodes[0].info("replication")["connected_slaves"] == "2", "the first node sees the others")
    processes = {node.process.pid for node in nodes}
    client, stopping = redis.Redis(nodes[0].host, nodes[0].port, protocol=3, retry=Retry(NoBackoff(), 0)), threading.Event()

    def count():
        total = client.incr("counter")
        while not stopping.wait(0.05):
            total += 1
            assert client.incr("counter") == total
        return total

    with ThreadPoolExecutor() as pool:
        counted = pool.submit(count)
        try:
            eventually(lambda: nodes[0].call("EXISTS", "counter"), "the client is connected")
            page.section("Rolling restart")
        finally:
            stopping.set()
    # redis-py keeps a timer until the end of each notice.
    for timer in threading.enumerate():
        if isinstance(timer, threading.Timer) and timer.function.__name__ == "handle_node_moved_notification":
            timer.cancel()
    assert nodes[0].call("GET", "counter") == b"%d" % counted.result()
    assert not processes & {node.process.pid for node in nodes}
    assert_healthy(nodes)


@scenario("operations/runbooks/quorum-loss.md")
def quorum_loss(page):
    one, two, three = page.start_local_cluster()
    fill(one)
    make_leader(two)
    assert has_keys(one)
    two.kill()
    three.kill()
    page.step("quorate status", status=1)
    assert http(one, "/health/ready")[0] == 503 and page.quotes("NOQUORUM", error_of(one, "SET", "greeting", "lost"))
    page.step("READONLY")

    page.section("Restart the failed nodes")
    eventually(lambda: has_keys(one), "the cluster serves")
    assert one.call("GETSET", "greeting", "again") == b"hello"

    page.servers.pop().kill()
    page.step("SHUTDOWN")
    assert one.wait_exit() == 0
    page.section("Unsafe recovery")
    page.section("Verification")
    assert_healthy(page.servers)
    assert page.servers[2].call("GET", "greeting") == b"again" and len(shards(page.servers[0])) == page.shards


@scenario("operations/regions.md")
def standby_region(page):
    east = page.start_cluster()
    fill(east[0])
    shutil.copy(page.hosts.path(f"{DATA_DIRECTORY}/cluster-secret"), page.hosts.home)
    page.section("Add a standby region")
    assert_healthy([*east, *page.servers])
    page.section("Monitor the lag")
    page.section("Confirm a write")
    page.section("Remove the standby region")
    assert [node.wait_exit() for node in page.servers] == [3] * 3 and list(regions(east[0])) == ["east"]


@scenario("operations/runbooks/region-failure.md")
def region_failure(page):
    hosts, secret = page.hosts, f"../1{DATA_DIRECTORY}/cluster-secret"
    hosts.configure("region=east")
    east = page.start_cluster()
    del hosts.environment["QUORATE_REGION"]
    for host in (4, 5, 6):
        hosts.install(host, "region=west")
    west = [hosts.start_service(host, f"--follow 10.0.0.1:6379 --cluster-secret-file {secret}").wait_ready() for host in (4, 5, 6)]
    fill(east[0])
    page.section("Switchover")
    confirmed(west[0], "SET", "greeting", "confirmed")
    # The page shows the lag, which east learns from a periodic report of the new leader.
    eventually(lambda: all(regions(node)["east"]["stored-ms"] is not None for node in east), "east knows its lag")
    for node in east:
        node.stop()
    # The socket buffers of the stopped nodes fill up, so they never get the last write.
    with west[0].connect(timeout=60) as connection:
        connection.pipeline([*[("SET", "large", "v" * (1 << 20))] * 20, ("SET", "greeting", "lost"), ("GET", "greeting")])
    # The page shows the warning of node 4, which need not have been in the majority that stored the last write.
    eventually(
        lambda: len({node["matched"] for node in map(as_map, west[0].call("QUORATE", "NODE", "LIST")) if node["id"] > 3}) == 1,
        "all nodes of west have stored the last write",
    )
    for node in west:
        node.kill()
    for node in east:
        node.cont()
    page.step("quorate status", status=1)
    page.step("TAKEOVER")
    assert has_keys(east[1]) and east[1].call("GET", "greeting") == b"confirmed"
    page.section("Rejoin")
    page.host = 4
    page.section("Review the lost writes")
    page.section("Failback")
    assert_healthy([*east, *west])
    assert west[0].call("GET", "greeting") == b"lost"


@scenario("operations/lost-writes.md")
def lost_writes(page):
    hosts = page.hosts
    hosts.install(4, "region=west")
    west = hosts.start_service(4, "--found").wait_ready()
    hosts.install(1, "region=east")
    east = hosts.start_service(1, f"--follow 10.0.0.4:6379 --cluster-secret-file ../4{DATA_DIRECTORY}/cluster-secret").wait_ready()
    confirmed(west, "MSET", "balance", 100, "visits", 1)

    # The standby misses three writes, takes over, and changes two of their keys.
    east.kill()
    west.call("SET", "greeting", "hello")
    with west.connect() as connection:
        connection.pipeline([("WATCH", "balance"), ("MULTI",), ("SET", "balance", 101), ("EXEC",)])
    west.call("INCR", "visits")
    west.kill()
    east.launch()
    order(east, "TAKEOVER", "west")
    east.wait_answers()
    east.call("MSET", "balance", 1100, "visits", 10)
    hosts.start_service(4).wait_ready()

    page.host = 4
    page.step("quorate status")
    page.step("--list", exact=True)
    page.step("--addr", status=1, exact=True)
    page.section("Replay", exact=True)
    assert east.call("MGET", "greeting", "balance", "visits") == [b"hello", b"1101", b"11"]

    assert "whole: 3 keys" in page.step("quorate restore")
    page.section("Clean up")
    assert east.call("DBSIZE") == 4 and east.call("EXISTS", "history:quorate:lost-writes:replayed") == 1


@scenario("operations/slot-migration.md")
def slot_migration(page):
    (node,) = page.start_cluster(1)
    fill(node)
    with Load([node], clients=2, gap=0.05) as load:
        page.step("SHARDS 6")
        page.step("until")
        assert len(shards(node)) == 6 and {shard_of(node, key) for key in KEYS} == set(range(6))
        page.step("MOVE 0-999")
        page.step("MOVE user:0..100")
        page.step("STATUS")
        page.step("until")
        in_range = [key for key in KEYS[100:] if node.call("CLUSTER", "KEYSLOT", key) <= 999]
        assert {shard_of(node, key) for key in KEYS[:100]} == {1} and {shard_of(node, key) for key in in_range} == {2}
        page.section("Move slots manually")
        page.section("Rebalance")
        eventually(lambda: node.status()["slots-to-move"] == 0, "the migrations finish")
        page.section("Return to one log")
        assert {shard["log"] for shard in shards(node)} == {0}
    assert not load.errors() and has_keys(node)
    load.assert_kept(node)
    with node.connect() as connection:
        eventually(lambda: connection.pipeline([("GET", "greeting")] * 500) and "greeting" in str(node.call("QUORATE", "HOTKEYS")), "a key is hot")
    assert "greeting" in page.section("Hot keys and hot slots")


@scenario("operations/runbooks/disk-replacement.md")
def disk_replacement(page):
    hosts, page.host = page.hosts, 2
    one, two, three = page.start_cluster()
    fill(one)
    directory, disk = hosts.path(DATA_DIRECTORY, 2), hosts.path("/tmp/disk", 2)

    def refusal(server):
        assert server.wait_exit() != 0
        return server.log()

    two.kill()
    directory.rename(disk)
    log = refusal(hosts.start_service(2))
    assert page.quotes("is empty, but", log) and all(advice in log for advice in ("mount it", "QUORATE NODE REMOVE 2", "--found"))
    hosts.add_shim("mount", f'rm -r "$1"; mv "{disk}" "$1"')
    page.section("Mount the disk")
    assert_healthy([one, two, three])

    two.kill()
    shutil.rmtree(directory)
    refusal(hosts.start_service(2))
    page.section("Replace a lost disk")
    assert_healthy([one, two, three])
    assert set(one.members()) == {1, 3, 4}

    two.terminate()
    for copy in (hosts.path("/tmp/copy", 2), hosts.path(DATA_DIRECTORY, 9)):
        shutil.copytree(directory, copy)
    page.host = 9
    hosts.install(9)
    assert page.quotes("is a copy: node", refusal(hosts.start_service(9)))
    page.host = 2
    page.section("Start a copied data directory")
    separate, moved = page.servers
    assert has_keys(separate) and separate.call("SET", "separate", "1") == "OK" and one.call("EXISTS", "separate") == 0
    assert_healthy([one, moved, three])
    eventually(lambda: one.members()[4]["addr"] == f"{moved.host}:6379", "the cluster has the new address")
    page.section("Verification")

    page.host = 3
    page.section("Prevention")
    three.kill()
    directory = hosts.path(DATA_DIRECTORY, 3)
    directory.rename(disk)
    log = refusal(hosts.start_service(3))
    assert page.quotes("holds no data", log) and "Is its disk mounted?" in log
    directory.rmdir()
    disk.rename(directory)
    assert has_keys(hosts.start_service(3).wait_ready())


@scenario("operations/runbooks/volume-restore.md")
def volume_restore(page):
    one, two, three = page.start_local_cluster()
    fill(one)
    root = page.hosts.home
    for node, directory, copy in ((one, "node1", "restored"), (two, "node2", "snapshot")):
        node.terminate()
        shutil.copytree(root / directory, root / copy)
        node.restart()
        assert_healthy([one, two, three])

    two.terminate()
    shutil.rmtree(root / "node2")
    (root / "snapshot").rename(root / "node2")
    two.launch()
    assert two.wait_exit() == 3
    status = "quorate status --addr 127.0.0.1:7001"
    eventually(lambda: page.quotes("is an older copy", page.hosts.execute(status, 1)[1]), "status names the stopped node")
    page.section("Replace a stopped node")
    old = [one, page.servers[-1], three]
    assert_healthy(old)
    assert "has stopped" not in page.hosts.execute(status, 1)[1]
    page.step("ACCEPT-LOSS")
    assert_healthy(old)
    token = one.call("LOCK", "abandoned", 600_000)

    page.step("SHUTDOWN")
    assert [node.wait_exit() for node in old] == [0, 0, 0]
    page.section("Restore all volumes")
    assert_healthy(page.servers[-3:])
    assert page.servers[-1].call("LOCK", "abandoned", 600_000) > token
    page.section("Verification")


@scenario("operations/runbooks/node-failure.md")
def node_failure(page):
    one, two, three = page.start_local_cluster()
    fill(one)
    make_leader(one)
    with Load([one, three], clients=2, gap=0.1) as load:
        two.kill()
        page.step("quorate status")
        page.section("Restart the node")
        eventually(lambda: "quorate_warnings 0" in http(one, "/metrics")[1], "the warning goes away")
        page.servers[-1].kill()
        page.section("Replace the node")
        page.section("Verification")
    load.assert_kept(page.servers[-1])
    assert_healthy([one, three, page.servers[-1]])
    assert set(one.members()) == {1, 3, 4}


@scenario("operations/placement.md")
def placement(page):
    nodes = one, two, _, four = page.start_cluster(4)
    fill(one)
    assert has_keys(four)
    page.step("DRAIN", exact=True)
    assert one.roles()[2] == "learner" and 2 not in leaders(one)
    eventually(lambda: http(two, "/health/ready")[0] == 503, "load balancers avoid the node")
    page.step("RESUME")
    eventually(lambda: http(two, "/health/ready")[0] == 200, "the node is ready again")

    page.section("Spread shards across nodes")

    def is_spread():
        copies = [shard["nodes"] for shard in shards(one)[1:]]
        held = [sum(number in holders for holders in copies) for number in (1, 2, 3, 4)]
        return one.status()["slots-to-move"] == 0 and [len(holders) for holders in copies] == [3] * 15 and max(held) - min(held) <= 2

    eventually(is_spread, "each shard is on three nodes", timeout=180, interval=0.2)
    assert all(map(has_keys, nodes))

    page.hosts.reset()
    one, *_ = page.start_cluster(4)
    fill(one)
    page.section("Groups")

    def is_grouped():
        return one.status()["slots-to-move"] == 0 and sorted(shard["log"] for shard in shards(one)) == [1] * 6 + [2] * 6

    eventually(is_grouped, "each group has six shards", timeout=180, interval=0.2)
    assert has_keys(one)
    page.host = 7
    page.section("Search in a spread cluster")
    one.call("FT.CREATE", "all", "SCHEMA", "text", "TEXT")
    one.call("HSET", "document", "text", "hello")
    eventually(lambda: one.call("FT.SEARCH", "all", "hello", "NOCONTENT") == [1, b"document"], "the reader searches", timeout=90)
    page.host = 1

    page.hosts.reset()
    one, two = page.start_cluster(2)
    fill(one)
    page.host = 3
    page.section("Witnesses")
    _reader, witness = page.servers
    group([one, two, witness]).wait_voters(3)
    assert page.quotes("CLUSTERDOWN WITNESS", error_of(witness, "GET", "greeting"))
    eventually(lambda: "quorate_failures_to_spare 1" in http(two, "/metrics")[1], "the witness votes in all shards")
    one.kill()
    eventually(lambda: has_keys(two) and two.call("SET", "greeting", "again"), "one node and the witness serve")


@scenario("operations/proxy.md")
def proxy(page):
    nodes = page.start_cluster(zones="abc")
    fill(nodes[0])
    nodes[0].call("DEL", "greeting")
    page.host = 5
    page.section("Start a proxy")
    with page.servers[0].connect(timeout=30) as client:
        assert client.call("GET", "greeting") == b"hello"
        nodes[0].kill()
        assert has_keys(client)


@scenario("guides/migrating-from-redis.md")
def migrating_from_redis(page):
    server = REPOSITORY / ".tools" / "redis" / "bin" / "redis-server"
    if not server.exists():
        pytest.skip("no Redis 8.8: tools/install-tools gets it with micromamba")
    page.hosts.add_shim("redis-server", f'exec {server} "$@"')
    page.placeholders |= {"old:6379": "10.0.0.9:6379", "-h old": "-h 10.0.0.9"}
    old = page.hosts.launch("redis-server --bind 10.0.0.9 --save '' --repl-diskless-sync-delay 0 --dbfilename old.rdb --protected-mode no", 9)
    (node,) = page.start_cluster(1)
    eventually(lambda: old.call("PING"), "Redis serves")
    fill(old)
    page.section("Import a file")
    assert has_keys(node)

    node.call("FLUSHALL")
    importer = page.launch("quorate import redis://")
    old.call("SET", "cart:17", "apples")
    eventually(lambda: node.call("GET", "cart:17"), "the import follows")
    page.step("--cut-over")
    assert importer.wait_exit() == 0 and has_keys(node)

    page.section("Export a file")
    node.call("SET", "later", 1)
    page.section("Leave without downtime")
    assert old.call("GET", "later") == b"1" and old.call("ROLE")[0] == b"master"
    old.call("MSET", "cart:17", "pears", "session:4", "x")
    page.step("quorate compare", status=1)


@scenario("operations/upgrade.md")
def upgrade(page):
    """The commands of the procedure, with one binary. tests/upgrade changes between releases."""
    nodes = page.start_cluster()
    fill(nodes[0])
    page.step("quorate check")
    page.skip("apt install", "needs root and a package")
    page.section("Upgrade the nodes")
    assert_healthy(nodes)
    page.section("Raise the cluster version")
    page.step("SAVE")
    page.skip("apt install", "needs root and a package")
    page.section("Roll back")
    assert_healthy(nodes)


@scenario("operations/tls.md")
def tls(page):
    assert '"app"' in page.section("Clients")
    while page.remaining:
        assert page.remaining[0].heading.startswith("Rotating")
        page.skip("", "test_rotation.py executes it on each node, under writes")


@scenario("reference/data-types.md")
def data_types(page):
    (source,), (target,) = page.start_cluster(1), page.start_cluster(1, first=9)
    source.call("QADD", "mail", "ann", "ID", "hello:ann")
    page.section("Queues")
    assert source.call("EXISTS", "mail") == 0
    assert [job[1:3] for job in target.call("QPOP", "mail", 30_000)] == [[b"hello:ann", b"ann"]]


@pytest.mark.extended_except("*/runbooks/*", "*/backup-and-restore.md-*", "*/point-in-time-*", "*/lost-writes.md-*", "*/upgrade.md-*", "reference/*")
@pytest.mark.slow_elections
@pytest.mark.parametrize("shard_count", [1, pytest.param(4, marks=pytest.mark.extended)] if SHARDS == 1 else [SHARDS])
@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.extended] if "wrong-clock" in name else []) for name in SCENARIOS])
def test_a_page_works_as_printed(name, shard_count, make_cluster):
    hosts = Hosts(make_cluster(), shard_count)
    with hosts.resources:
        page = Runbook(PAGES / name, hosts, shard_count)
        SCENARIOS[name](page)
        page.finish()


@pytest.mark.extended
@pytest.mark.slow_elections
@pytest.mark.parametrize("shard_count", [1, 4] if SHARDS == 1 else [SHARDS])
def test_the_runbook_for_internal_errors_ends_a_stall(shard_count, make_cluster):
    hosts = Hosts(make_cluster([f"script-steps-max={STEPS_MAX}"]), shard_count)
    with hosts.resources:
        page = Runbook(PAGES / "operations/runbooks/internal-error.md", hosts, shard_count)
        nodes = page.start_cluster()
        fill(nodes[0])
        key = next(key for key in KEYS if shard_of(nodes[0], key) == shard_count - 1)
        with nodes[0].connect() as connection:
            connection.send("EVAL", ENDLESS, 1, key)
            eventually(lambda: all(page.quotes("this node is stuck", node.log()) for node in nodes), "every node names the request")
        assert "quorate_stalls_total 1" in http(nodes[0], "/metrics")[1]
        assert "is stuck at" in http(nodes[0], "/status")[1]

        page.skip("dmesg", "it reads the kernel log of the real host")
        page.skip("SAVE", "no command has panicked")
        discard_as_printed(page, nodes, ENDLESS)
        while page.remaining[0].heading == "The last resort":
            page.skip("", "the request was discarded")
        page.section("Verification")
        page.finish()


def test_every_page_with_commands_has_a_scenario():
    pages = {str(page.relative_to(PAGES)) for page in PAGES.glob("operations/**/*.md") if runbook_page.commands(page)}
    assert pages - ELSEWHERE <= set(SCENARIOS)
