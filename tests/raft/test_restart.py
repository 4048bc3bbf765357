"""What a node that has just started shows to clients: nothing that is older than what it knew."""

import hashlib
import time

import pytest
from support.cluster import PATIENCE, eventually
from support.resp_client import ErrorReply
from support.two_regions import start_regions


@pytest.fixture
def alone(cluster):
    """One node of three, restarted after all died: it cannot find out what is committed. The password is `pw`."""
    with cluster.nodes[0].connect() as connection:
        assert connection.call("SET", "secret", "v") == "OK"
        assert connection.call("CONFIG", "SET", "requirepass", "pw") == "OK"
        assert connection.call("AUTH", "pw") == "OK"
    for node in cluster.nodes:
        node.begin_kill()
    for node in cluster.nodes:
        node.process.wait(10)
    node = cluster.nodes[1]
    node.launch()
    eventually(lambda: node.connect(timeout=1), "it takes connections")
    return node


def wake_the_others(cluster, alone):
    for node in cluster.others(alone):
        node.launch()

    def serves():
        with alone.connect() as connection:
            connection.call("AUTH", "pw")
            return connection.call("GET", "secret") == b"v"

    eventually(serves, "the data is there for those who know the password")


def test_a_restarted_node_asks_for_the_password_from_its_first_moment(cluster, alone):
    replies = []
    deadline = time.monotonic() + 2
    while time.monotonic() < deadline:
        for command in (("CONFIG", "GET", "requirepass"), ("READONLY",), ("CLIENT", "LIST"), ("DBSIZE",)):
            try:
                with alone.connect(timeout=0.5) as connection:
                    connection.send(*command)
                    replies.append(connection.receive())
            except TimeoutError:
                replies.append(ErrorReply("no answer"))
        time.sleep(0.02)
    let_in = [reply for reply in replies if not isinstance(reply, ErrorReply)]
    assert not let_in, f"answers without a password: {let_in[:8]}"
    wake_the_others(cluster, alone)


def test_being_early_lets_nobody_in_without_the_password(cluster, alone):
    early = alone.connect()
    early.send("DBSIZE")
    assert isinstance(early.receive(), ErrorReply)
    wake_the_others(cluster, alone)
    early.send("GET", "secret")
    answer = early.receive()
    assert isinstance(answer, ErrorReply) and answer.code == "NOAUTH", f"{answer}: let in by being early"


def test_a_node_that_may_have_missed_a_new_password_takes_no_deletion(cluster, alone):
    with alone.connect() as connection:
        connection.send("AUTH", "pw")
        connection.receive()
        for command in (("DEL", "secret"), ("UNLINK", "secret"), ("FLUSHDB",), ("FLUSHALL",)):
            connection.send(*command)
            answer = connection.receive()
            assert isinstance(answer, ErrorReply) and answer.code == "LOADING", (command, answer)
    wake_the_others(cluster, alone)


def test_a_node_that_does_not_know_the_password_yet_does_not_say_that_there_is_none(cluster, alone):
    with alone.connect() as connection:
        connection.send("AUTH", "pw")
        answer = connection.receive()
    # It remembers the password, unless it died before that was on its disk.
    assert answer == "OK" or isinstance(answer, ErrorReply) and answer.code == "LOADING", answer
    wake_the_others(cluster, alone)


def test_a_restarted_node_never_answers_readonly_reads_from_before_its_restart(cluster):
    """What a READONLY connection sees may be old; that a node forgets what it showed before is something else."""
    node = cluster.others(cluster.leader())[0]
    cluster.leader().call("SET", "k", "v")
    for _ in range(3):
        eventually(lambda: readonly_get(node) == b"v", "the follower has the key")
        node.kill()
        node.launch()
        seen = []
        deadline = time.monotonic() + PATIENCE
        while time.monotonic() < deadline and b"v" not in seen:
            try:
                seen.append(readonly_get(node))
            except ErrorReply as error:
                seen.append(error.code)
            except OSError:
                pass
        assert None not in seen, f"the restarted node does not know what it showed before: {seen}"
        assert b"v" in seen, seen
        node.wait_answers()


def readonly_get(node):
    with node.connect(timeout=2) as connection:
        assert connection.call("READONLY") == "OK"
        return connection.call("GET", "k")


def test_the_log_of_a_node_stays_short_while_another_is_down(cluster):
    leader = cluster.leader()
    away = cluster.others(leader)[0]
    away.kill()
    before = leader.log_path.stat().st_size
    with leader.connect() as connection:
        until = time.monotonic() + 3
        while time.monotonic() < until:
            connection.call("INCR", "n")
    grown = leader.log_path.stat().st_size - before
    assert grown < 200_000, f"{grown} bytes of messages in 3 s"


def test_a_loading_node_answers_large_commands_with_loading(cluster):
    large = [("HSET", "h", *range(10)), ("SET", "a", "x" * 20_000), ("SET", "a", "x" * (3 << 20)), ("RPUSH", "l", *range(50_000)), ("GET", "a")]
    node = cluster.nodes[2]
    users = node.folder / "users"

    def load_alone():
        for other in cluster.running:
            other.kill()
        node.launch()
        return eventually(node.connect, "it listens")

    def codes(connection, commands):
        return [getattr(reply, "code", reply) for reply in connection.pipeline(commands)]

    eventually(users.exists, "it has saved its users")
    with load_alone() as c:
        assert codes(c, large) == ["LOADING"] * 5

    cluster.nodes[0].restart()
    cluster.nodes[0].call("CONFIG", "SET", "requirepass", "secret")
    eventually(lambda: b"nopass" not in users.read_bytes(), "it has saved the password")
    with load_alone() as c, node.connect() as stranger:
        assert codes(c, [("AUTH", "secret"), *large]) == ["OK"] + ["LOADING"] * 5
        assert "unauthenticated multibulk length" in str(stranger.pipeline(large[:1])[0])

    # Like a node that has just joined, it does not know the users.
    users.unlink()
    with load_alone() as c:
        assert codes(c, [("AUTH", "secret"), *large]) == ["LOADING"] * 6


@pytest.mark.parametrize("administrator", ["default", "admin"])
@pytest.mark.parametrize("command", [("REGION", "TAKEOVER", "east"), ("RECOVER", "ACCEPT-LOSS", 1)], ids=["takeover", "recovery"])
def test_a_survivor_without_its_users_serves_after_the_steps_of_the_runbook(make_cluster, command, administrator):
    cluster = make_cluster(["write-timeout=30000"])
    if "TAKEOVER" in command:
        (lost,), (survivor,) = start_regions(cluster, 1)
    else:
        lost, survivor = cluster.start(2).nodes
    password = "two words"
    digest = hashlib.sha256(password.encode()).hexdigest()

    def ask(node, *args):
        with node.connect(timeout=60) as connection:
            return connection.pipeline([("AUTH", administrator, password), args])[-1]

    lost.call("ACL", "SETUSER", "app", "on", ">other")
    if administrator != "default":
        lost.call("ACL", "SETUSER", administrator, "on", f"#{digest}", "~*", "&*", "+@all")
        assert ask(lost, "ACL", "SETUSER", "default", "off") == "OK"
    assert ask(lost, "SET", "k", "v") == "OK"
    eventually(lambda: ask(survivor, "GET", "k") == b"v", "the survivor has the write")
    survivor.terminate()
    lost.kill()
    users = survivor.folder / "users"
    users.unlink()
    survivor.launch()
    eventually(lambda: "does not know the users" in str(ask(survivor, "QUORATE", *command)), "the error names the cause")

    survivor.kill()
    users.write_text(f"user default off\nuser {administrator} on #{digest} ~* &* +@all\n")
    survivor.launch()
    eventually(lambda: not isinstance(ask(survivor, "QUORATE", *command), ErrorReply), "the command succeeds", timeout=60)
    eventually(lambda: ask(survivor, "GET", "k") == b"v", "the survivor serves")
    eventually(lambda: "user app " in users.read_text(), "the file has the users of the cluster")


@pytest.mark.extended
def test_a_failed_write_of_the_cached_users_leaves_no_old_users(make_cluster):
    node = make_cluster().start(1).nodes[0]
    users, obstacle = node.folder / "users", node.folder / "users.new"
    eventually(users.exists, "it has saved its users")
    obstacle.mkdir()
    node.call("ACL", "SETUSER", "app", "on", ">secret")
    eventually(lambda: not users.exists(), "the old users are gone")
    obstacle.rmdir()
    eventually(lambda: users.exists() and "user app " in users.read_text(), "the write is repeated")
