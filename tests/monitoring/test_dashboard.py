"""The page of a node in a browser: what everybody sees, what only those see who may, and what a node shows that is cut off."""

import itertools
import json
import shutil
import subprocess
import threading
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import HTTP_OFFSET, REPOSITORY, eventually

BROWSER = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
pytestmark = pytest.mark.skipif(BROWSER is None, reason="no chromium: tests/install-tools installs it")


def look(node, tmp_path, login=""):
    picture = tmp_path / f"{node.port}{len(list(tmp_path.glob('*.png')))}.png"
    line = ["node", REPOSITORY / "tests" / "dashboard" / "look.mjs", BROWSER, f"http://127.0.0.1:{node.port + HTTP_OFFSET}/", picture]
    done = subprocess.run([*map(str, line), *([login] if login else [])], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert found["problems"] == [] and picture.stat().st_size > 10_000
    return found


def ask(node, path, host="127.0.0.1"):
    request = urllib.request.Request(f"http://127.0.0.1:{node.port + HTTP_OFFSET}/dashboard/{path}", headers={"Host": host})
    try:
        with urllib.request.urlopen(request, timeout=10) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)


@pytest.mark.slow_elections
def test_it_shows_the_cluster_and_its_keys(make_cluster, tmp_path):
    cluster = make_cluster().start(3)
    node = cluster.leader()
    name, value = "user:<b>Ж</b>", "<script>document.title = 'taken'</script>"
    node.call("SET", name, value)
    found = look(node, tmp_path)
    assert f"Node {node.number} is ready · 1 more node may fail" in found["state"]
    assert found["members"].count("up") == 3 and "last month" in found["available"]
    assert name in found["keys"] and value in found["key"] and found["note"] == "1 key"
    # A key that is no text, by the name that the list gave it.
    node.call("RPUSH", b"\xff\x00&=", b"\xfe", "a")
    _, listed = ask(node, "keys?match=*")
    (key,) = (key for key in listed["keys"] if key["type"] == "list")
    assert ask(node, f"key?name={key['id']}")[1]["value"] == ["\\xfe", "a"]

    # What it shows when it is alone.
    others = [other for other in cluster.nodes if other is not node]
    for other in others:
        other.kill()
    eventually(lambda: node.status()["not-ready"], "it notices")
    found = look(node, tmp_path)
    assert "is not ready" in found["state"] and found["members"].count("unreachable") == 2
    assert "NOQUORUM" in found["note"] or "no answer" in found["note"], found["note"]


@pytest.mark.slow_elections
def test_keys_are_for_who_may_see_them(make_cluster, tmp_path):
    cluster = make_cluster().start(1)
    (node,) = cluster.nodes
    for key in ("user:1", "other"):
        node.call("SET", key, "v")
    assert ask(node, "keys", host="elsewhere.example")[0] == 403, "a name that anybody may have lead here"
    node.call("ACL", "SETUSER", "reader", "on", ">word", "~user:*", "+@read", "+@connection")
    node.call("CONFIG", "SET", "requirepass", "secret")
    assert ask(node, "keys")[0] == ask(node, "slow")[0] == 401
    assert "WRONGPASS" in look(node, tmp_path, "reader:wrong")["note"]
    found = look(node, tmp_path, "reader:word")
    assert "user:1" in found["keys"] and "permission" in found["slow"]
    assert "user:1" in look(node, tmp_path, "default:secret")["keys"]


def day(node):
    """Milliseconds of the last day that it knows of, and those without an answer."""
    return {row[0]: row[1:] for row in node.status()["downtime"]}[b"day"]


def stalls_of(node, done):
    """Seconds between two answers to PING, where they are long enough to make an outage. PING is no read: it leaves the count of outages alone."""
    answered = []
    with eventually(node.connect, f"{node} listens") as connection:
        while not done.is_set():
            connection.send("PING")
            connection.receive()
            answered.append(time.monotonic())
            time.sleep(0.01)
    return [later - earlier for earlier, later in itertools.pairwise(answered) if later - earlier >= 0.08]


def found_and_watch(cluster):
    """The downtime of three new nodes when they have watched for a second, and their stalls meanwhile."""
    done = threading.Event()
    with ThreadPoolExecutor(3) as pool:
        watchers = []
        try:
            for _ in range(3):
                watchers.append(pool.submit(stalls_of, cluster.add(), done))
                cluster.nodes[-1].wait_answers()
            cluster.wait_voters(3)
            eventually(lambda: day(cluster.nodes[0])[0] > 1000, "it watches")
            down = day(cluster.nodes[0])[1]
        finally:
            done.set()
    return down, [stall for watcher in watchers for stall in watcher.result()]


def test_outages_are_known_to_all_nodes_also_when_none_ran(make_cluster):
    # A node that the machine holds up for a tenth of a second may have a true outage, which counts a quarter of a second longer.
    # Another cluster is founded only if stalls account for all of the downtime.
    for _ in range(5):
        cluster = make_cluster()
        down, stalls = found_and_watch(cluster)
        if not 0 < down <= sum(1000 * stall + 250 for stall in stalls):
            break
        cluster.close()
    assert down == 0, f"stalls, in seconds: {stalls}"
    for node in cluster.nodes:
        node.kill()
    for node in cluster.nodes:
        node.launch()
    cluster.leader()
    down = eventually(lambda: day(cluster.nodes[0])[1], "it is noted")
    assert 200 < down < 60_000
    eventually(lambda: len({day(node)[1] for node in cluster.nodes}) == 1, "all say the same")
