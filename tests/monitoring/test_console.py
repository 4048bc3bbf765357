"""The console in a real browser: the whole cluster from one node, charts, queues, keys, and what each user may see and do."""

import json
import re

import pytest
from browser import CHROMIUM, Browser
from support.cluster import HTTP_OFFSET, eventually
from support.resp_client import as_map
from support.tls import make, settings

pytestmark = [pytest.mark.slow_elections, pytest.mark.skipif(CHROMIUM is None, reason="no chromium: tools/install-tools installs it")]

MARKUP = "<img src=x onerror=\"document.title='taken'\"><b>Ж</b>"


@pytest.fixture(scope="module")
def chromium():
    started = Browser()
    yield started
    started.close()


@pytest.fixture
def browser(chromium):
    yield chromium
    chromium.do("close")
    assert chromium.do("problems") == []


def counts(node, queue):
    return as_map(node.call("QINFO", queue))


def add_dead(node, queue, name, payload="payload", reason="failed"):
    node.call("QADD", queue, payload, "ID", name, "GROUP", "dead")
    [(token, *_)] = node.call("QPOP", queue, 600_000, "GROUP", "dead")
    node.call("RELEASE", queue, token, "FATAL", "REASON", reason, "TRACE", f"in handler: {reason}")


def assert_no_markup(browser):
    assert browser.do("evaluate", "document.querySelectorAll('img, code *, pre *, dd b').length") == 0


@pytest.mark.extended
def test_one_node_shows_the_whole_cluster(make_cluster, browser, tmp_path):
    cluster, tls = make_cluster(["shards=4", "shard-logs=shared"]), tmp_path / "tls"
    make(tls, "init", "localhost")
    for zone, more in [("a", []), ("b", settings(tls, next(cluster.ports))), ("c", [])]:
        cluster.add("--zone", zone, *more).wait_answers()
    cluster.wait_voters(3)
    node, second, third = cluster.nodes
    (tmp_path / "backups").mkdir()
    node.call("CONFIG", "SET", "backup-to", str(tmp_path / "backups"))
    browser.open(node)
    for member, zone in zip(cluster.nodes, "abc", strict=True):
        browser.sees(".zone", f"Zone {zone}", f"Node {member.number}", " up ", f":{member.port}", "Memory")
    browser.sees(".tile", "Cluster Healthy 1 node may fail")
    browser.sees("#certificates tr", "Node 2 valid")
    browser.sees("#certificates tr", "Node 1 none")
    browser.sees("#disks tr", "Node 3 ok", "iB")
    assert re.search(r"from \S+ \S+ UTC Restorable until \S+ \S+ UTC", browser.sees("#backups", "Base backups 1", "Shipped by node 2"))
    assert browser.texts("#regions, #active-regions") == []
    browser.assert_fits()

    browser.go("shards")
    browser.sees("#shard-list tr", "Shard 3 available node 1: leader node 2 node 3 12288–16383")
    eventually(lambda: third.call("SET", MARKUP, "v") and MARKUP in browser.texts("#hot-keys code"), "it is hot")
    node.call("QUORATE", "SLOTS", "MOVE", "0-99", "TO", 3)
    browser.sees("#shard-list tr", "Shard 3", "0–99, 12288–16383")
    browser.sees("#move-plan", "0-99 TO 3")
    assert "REBALANCE STATUS" not in node.log(), "the page must not fill the audit log"
    assert_no_markup(browser)
    browser.assert_fits()

    browser.go("metrics")
    browser.sees("#available", "Last month")
    browser.sees("#charts .chart", "Memory (RSS)", "node 3")
    memory = "#charts .chart:has-text('Memory')"
    browser.sees(f"{memory} .value-axis text", "MiB")
    assert all(re.fullmatch(r"\d\d:\d\d", label) for label in browser.texts(f"{memory} .time-axis text") or [""])
    browser.do("press", f"{memory} svg", "ArrowLeft")
    eventually(lambda: re.fullmatch(r"\d\d:\d\d:\d\d( node \d [\d.]+ MiB){3}", browser.texts(f"{memory} .tooltip")[0]), "values of all nodes")
    browser.do("hover", f"{memory} svg", 70, 50)
    browser.sees(f"{memory} .tooltip", "node 1 – node 2 – node 3 –")
    earlier = "fetch('/dashboard/samples?node=3&since=0').then(response => response.json())"
    eventually(lambda: browser.do("evaluate", earlier).get("rows"), "the earlier samples of another node")
    browser.do("select", "#chart-node", "3")
    browser.sees("#charts .chart", "Write latency", "p50", "p99")
    browser.assert_fits()

    # A node that hangs, and then the loss of the quorum.
    browser.go("overview")
    third.stop()
    assert "Memory" not in browser.sees(".node", "Node 3 unreachable", "last answered")
    browser.sees(".tile", "Cluster Degraded no node may fail")
    browser.sees(".tile", "4 under-replicated")
    second.kill()
    browser.sees(".tile", "Cluster Unavailable no quorum")
    browser.sees("#state", "Node 1 is not ready")
    browser.assert_fits()
    browser.go("shards")
    browser.sees("#shard-list tr", "Shard 0 no quorum", "node 2: unreachable node 3: unreachable")
    node.kill()
    browser.sees("#state", "This node does not answer")


@pytest.mark.extended
def test_jobs_are_retried_cancelled_and_paused(make_cluster, browser):
    node = make_cluster().start(1).nodes[0]
    queue = f"mail/&#{MARKUP}".encode() + b"\xff"
    for name in (MARKUP, "second", "third", "twin"):
        add_dead(node, queue, name, payload=MARKUP + "x" * 20_000, reason=MARKUP)
    for name in ["*", "twin", *range(20)]:
        node.call("QADD", queue, "payload", "ID", name)
    browser.open(node, "queues")
    browser.sees("#queue-list tr", "mail/&#<img", "\\xff active 22 0 0 4 0")
    browser.assert_fits()
    browser.do("click", "#queue-list a.bad")
    assert browser.sees(".job", "dead-letter", "(the start of 19.6 KiB)", "Attempts 1").count(MARKUP) == 4
    browser.sees(".job pre.trace", f"in handler: {MARKUP}")
    assert_no_markup(browser)
    browser.assert_fits()

    browser.do("click", ".job:has(h3:has-text('twin')) .cancel")
    browser.do("click", "#confirm-yes")
    browser.sees("#outcome", "now stands for a job that is waiting")
    browser.do("click", ".job .retry")
    browser.sees("#outcome", f"Retried job {MARKUP}.")
    assert (counts(node, queue)["waiting"], counts(node, queue)["dead"]) == (23, 3)

    browser.do("click", "#states a:has-text('Waiting')")
    browser.do("click", "#next-jobs")
    eventually(lambda: len(browser.texts(".job")) == 3, "the second page")
    browser.do("fill", "#job-id", "*")
    browser.do("click", "#find-job button")
    eventually(lambda: browser.texts(".job h3 code") == ["*"], "the job is found")
    for answer in ("no", "yes"):
        assert counts(node, queue)["waiting"] == 23
        browser.do("click", ".job .cancel")
        browser.do("click", f"#confirm-{answer}")
    browser.sees("#outcome", "Cancelled job *.")
    assert counts(node, queue)["waiting"] == 22, "the ID * does not mean all jobs"

    for label, paused in [("paused", 1), ("resumed", 0)]:
        browser.do("click", "#pause")
        browser.sees("#outcome", label)
        assert counts(node, queue)["paused"] == paused
    for state, button, outcome in [("Waiting", "#cancel-all", "Cancelled 22 jobs"), ("Dead-letter", "#retry-all", "Retried 3 jobs")]:
        browser.do("click", f"#states a:has-text('{state}')")
        browser.do("click", button)
        browser.do("click", "#confirm-yes")
        browser.sees("#outcome", outcome)
    assert (counts(node, queue)["waiting"], counts(node, queue)["dead"]) == (3, 0)


def test_each_user_sees_what_it_may(make_cluster, browser):
    node = make_cluster().start(1).nodes[0]
    node.call("SET", f"app:{MARKUP}", MARKUP)
    for queue in ("app:mail", "payroll"):
        add_dead(node, queue, "job")
    node.call("ACL", "SETUSER", "reader", "on", ">wörd", "~app:*", "+@read")
    node.call("CONFIG", "SET", "requirepass", "secret")
    browser.open(node, "queues")
    browser.do("click", "#queue-list .sign-in")
    browser.sign_in("reader", "wrong")
    browser.sees("#login-error", "wrong")
    browser.sign_in("reader", "wörd")
    browser.sees("#user", "reader")
    assert "payroll" not in browser.sees("#queue-list", "app:mail")
    browser.do("click", "#queue-list a.bad")
    browser.sees(".job", "payload")
    browser.sees("#queue-facts", "read-only")
    assert browser.texts("#pause, #retry-all, .job button") == []
    browser.go("shards")
    browser.sees("#hot-keys", "NOPERM")
    browser.sees("#shard-list", "Shard 0 available")
    browser.go("keys")
    browser.do("fill", "#match", "app:<*")
    browser.do("click", "#search button")
    browser.do("click", "#key-list button")
    assert browser.sees("#key", "string").count(MARKUP) == 2
    assert_no_markup(browser)
    browser.assert_fits()

    browser.do("click", "#sign-in")
    browser.sees("#keys-note", "Sign in to see keys")
    assert "app:" not in browser.do("evaluate", "document.querySelector('#keys-page').innerText")
    browser.do("evaluate", "location.hash = 'queue/0/payroll/dead'")
    browser.sees("#queue-facts", "Sign in")
    browser.sign_in("", "secret")
    browser.sees(".job button", "Retry")


@pytest.mark.extended
def test_a_value_is_shown_in_pages(make_cluster, browser):
    node = make_cluster().start(1).nodes[0]
    node.call("RPUSH", "list", "x" * 100_000, *(f"item{n}" for n in range(1, 150)))
    browser.open(node)
    browser.go("keys")
    browser.do("click", "#search button")
    browser.do("click", "#key-list button")
    browser.sees("#key", "the start of")
    browser.assert_fits()
    browser.do("click", "#key .next")
    assert "Next page" not in browser.sees("#key", "item149")
    browser.do("click", "#key .previous")
    browser.sees("#key", "item99")


@pytest.mark.extended
def test_documents_and_filters_are_found_by_type_and_shown_as_text(make_cluster, browser):
    node = make_cluster().start(1).nodes[0]
    node.call("JSON.SET", "document", "$", json.dumps({MARKUP: MARKUP, "id": 2**64 - 1}))
    node.call("BF.RESERVE", "bloom", 0.01, 4321, "NONSCALING")
    node.call("CF.ADD", "cuckoo", "a")
    browser.open(node, "keys")
    for kind, name, texts in [
        ("ReJSON-RL", "JSON", ["<b>Ж</b>", f'"id": {2**64 - 1}']),
        ("MBbloom--", "Bloom filter", ["Capacity 4321", "Expansion rate none"]),
        ("MBbloomCF", "cuckoo filter", ["Number of items inserted 1"]),
    ]:
        browser.do("select", "#key-type", kind)
        browser.do("click", "#search button")
        browser.sees("#key-list", name)
        assert browser.texts("#keys-note") == ["1 key"]
        browser.do("click", "#key-list button")
        browser.sees("#key", *texts)
        assert_no_markup(browser)
        browser.assert_fits()


@pytest.mark.extended
def test_another_site_cannot_act_and_new_fields_are_shown(make_cluster, browser):
    node = make_cluster().start(1).nodes[0]
    node.call("QADD", "mail", "payload")
    port = node.port + HTTP_OFFSET
    # /health/live has no content security policy, and localhost is another site than 127.0.0.1.
    browser.do("open", f"http://localhost:{port}/health/live", {})
    action = f"http://127.0.0.1:{port}/dashboard/qjob?name=mail&action=pause"
    attempts = [("mode: 'no-cors'", "opaque"), ("headers: {'X-Quorate-Console': '1'}", "TypeError")]
    for options, outcome in attempts:
        assert browser.do("evaluate", f"fetch('{action}', {{method: 'POST', {options}}}).then(r => r.type, e => e.name)") == outcome
    assert counts(node, "mail")["paused"] == 0
    assert all("CORS" in problem for problem in browser.do("problems"))

    browser.open(node, "keys")
    region = {"name": "west", "role": "writer", "state": "merging", "lag-ms": 1500, "backlog-bytes": 2048, "clock-offset-ms": -12, "conflicts": 7}
    browser.do("answer", "**/dashboard/regions", {"regions": [region]})
    job = {"id": "1", "cut": {}, "fields": {"id": "1", "job": "payload", "state": "waiting", "colour": MARKUP, "after": ["a", "b"]}}
    browser.do("answer", "**/dashboard/jobs?*", {"cursor": "0", "jobs": [job]})
    browser.go("overview")
    browser.sees("#active-regions tr", "west writer merging 1.5 s 2 KiB −12 ms 7")
    browser.assert_fits()
    browser.do("evaluate", "location.hash = 'queue/0/mail/waiting'")
    browser.sees(".job", f"colour {MARKUP}", 'after ["a","b"]')


@pytest.mark.extended
def test_a_standby_region_and_its_lag(make_cluster, browser):
    cluster = make_cluster(["shard-logs=shared"])
    for region in ("east", "west"):
        cluster.add("--region", region).wait_answers()
    browser.open(cluster.nodes[0])
    browser.sees("#regions tr", "east primary 1 of 1")
    browser.sees("#regions tr", "west standby 1 of 1", "ms")
    browser.sees(".zone", "Region west", "Node 2", "standby", "Memory")
    browser.assert_fits()
    cluster.nodes[1].kill()
    browser.sees("#regions tr", "west standby 0 of 1")


@pytest.mark.extended
def test_spread_shards_their_moves_and_a_lost_quorum(make_cluster, browser):
    cluster = make_cluster(["shards=3", "shard-logs=separate", "shard-placement=spread", "shard-groups=2", "write-timeout=30000"]).start(6)
    node = cluster.nodes[0]

    def remote_shard():
        shards = [as_map(shard) for shard in node.call("QUORATE", "SHARDS")]
        groups = {tuple(shard["nodes"]) for shard in shards if shard["log"] > 0}
        is_placed = sorted(id for group in groups for id in group) == [1, 2, 3, 4, 5, 6] and node.status()["slots-to-move"] == 0
        return is_placed and next((s for s in shards if len(s["nodes"]) == 3 and 1 not in s["nodes"]), None)

    shard = eventually(remote_shard, "node 1 lacks a shard", timeout=120)
    tag = next(f"{{{n}}}" for n in range(100) if node.call("QUORATE", "SLOTS", "OF", n) == shard["shard"])
    add_dead(node, f"{tag}mail", "job")
    browser.open(node, "queues")
    browser.do("click", "#queue-list a.bad")
    browser.do("click", ".job .retry")
    browser.sees("#outcome", "Retried job job")

    node.call("MSET", *(word for n in range(2000) for word in (f"key{n}", "v" * 1000)))
    node.call("CONFIG", "SET", "move-rate", "4kb")
    node.call("QUORATE", "SLOTS", "MOVE", "0-16383", "TO", shard["shard"])
    browser.go("shards")
    browser.sees("#moves", "slots left to move")
    browser.sees("#move-plan", "slots moved", f"0-16383 log {shard['log']}")
    browser.assert_fits()

    # A replica of so little data moves too fast to be seen, so the page gets a plan that differs from the real one.
    view = browser.do("evaluate", "fetch('/dashboard/cluster').then(response => response.json())")
    log = view["logs"][shard["log"]]
    assert sorted(log["planned"]) == log["voters"] == shard["nodes"]
    log["planned"] = [1, *log["voters"][1:]]
    browser.do("answer", "**/dashboard/cluster", view)
    browser.sees("#moves", f"adding a replica on node 1; removing the replica on node {log['voters'][0]}")
    browser.open(node, "shards")

    # Log 0 keeps its majority, because these include at most one of its voters.
    lost = sorted(shard["nodes"], key=lambda id: node.roles()[id] != "learner")[:2]
    for id in lost:
        cluster.node(id).kill()
    browser.sees("#shard-list tr", f"Shard {shard['shard']} no quorum", *(f"node {id}: unreachable" for id in lost))
    browser.go("overview")
    browser.sees(".tile", "Cluster Partly down")


def test_indexes_are_shown_as_text(make_cluster, browser):
    node = make_cluster().start(1).nodes[0]
    node.call("FT.CREATE", MARKUP, "PREFIX", 1, "p:", "SCHEMA", MARKUP, "NUMERIC")
    node.call("FT.CREATE", "w" * 300, "PREFIX", 1, "w:", "SCHEMA", *(word for n in range(1000) for word in (f"field{n}", "TAG")))
    node.call("HSET", "p:1", MARKUP, 1)
    node.call("HSET", f"p:{MARKUP}", MARKUP, MARKUP)
    node.call("ACL", "SETUSER", "stranger", "on", ">word", "~other:*", "+@all")
    browser.open(node, "indexes")
    browser.sees(".index", f"{MARKUP} ready Documents 1 Indexing failures 1 Memory", f"Last failure: p:{MARKUP}", "PREFIX 1 p:", "NUMERIC")
    assert browser.sees(".index", "w… ready", "field0").endswith(" …")
    assert_no_markup(browser)
    browser.assert_fits()
    browser.sign_in("stranger", "word")
    browser.sees("#index-list", "no index that you may see")
