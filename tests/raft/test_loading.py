"""No command runs without the SELECT, MULTI or WATCH that a loading node has refused. Subscriptions wait for it."""

import socket

import pytest
from support.cluster import eventually
from support.resp_client import ErrorReply, encode

SET = ("SET", "k", "v")

# What a client sends while the node is loading, what it sends afterwards, and the database that then has the key.
CLOSED = [
    ([("SELECT", 1)], [SET]),
    ([("SELECT", 1)], [("PING",), ("CLIENT", "SETNAME", "app"), SET]),
    ([("SELECT", 1)], [("MULTI",), SET, ("EXEC",)]),
    ([("SELECT", 1)], [("MULTI",), ("SELECT", 1), ("DISCARD",), SET]),
    ([("SELECT", 1)], [("EVAL", "return redis.call('SET', KEYS[1], 'v')", 1, "k")]),
    ([("SELECT", 1), ("MULTI",), ("EXEC",)], [SET]),
    ([("SELECT", 1), ("MULTI",), ("SELECT", 0), ("DISCARD",)], [SET]),
    ([("SELECT", 1)], [("SELECT", 99), SET]),
    ([("MULTI",), ("DEL", "other")], [SET, ("EXEC",)]),
    ([("MULTI",)], [("SELECT", 1), SET, ("EXEC",)]),
    ([("MULTI",)], [("SELECT", 1), ("DISCARD",), SET]),
    ([("SELECT", 1)], [("WATCH", "k"), ("SELECT", 1), ("MULTI",), SET, ("EXEC",)]),
    ([("WATCH", "k")], [("MULTI",), SET, ("EXEC",)]),
    ([("WATCH", *range(50_000))], [("MULTI",), SET, ("EXEC",)]),
    ([("WATCH", "k")], [("WATCH", "other"), ("MULTI",), SET, ("EXEC",)]),
    ([("CLIENT", "TRACKING", "ON")], [("GET", "k"), SET]),
    ([("CLIENT", "REPLY", "OFF")], [SET]),
    ([("MULTI",)], [("SUBSCRIBE", "news")]),
    ([("SELECT", 1)], [("INFO",)]),
    ([("SELECT", 1)], [("MULTI",)]),
    ([("SELECT", 1)], [("SUBSCRIBE", "news"), ("UNSUBSCRIBE", "news"), SET]),
]
KEPT = [
    ([("GET", "k")], [SET], 0),
    ([("SELECT", 1)], [("SELECT", 1), SET], 1),
    ([("SELECT", 1), ("SELECT", 1)], [("SELECT", 2), SET], 2),
    ([("SELECT", 1)], [("RESET",), SET], 0),
    ([("SELECT", 1), ("SELECT", 0)], [SET], 0),
    ([("WATCH", "k")], [SET], 0),
    ([("WATCH", "k")], [("MULTI",), ("NOSUCH",), SET, ("EXEC",), ("MULTI",), SET, ("EXEC",)], 0),
    ([("WATCH", *range(50_000))], [("WATCH", *range(50_000)), ("MULTI",), SET, ("EXEC",)], 0),
    ([("MULTI",), SET, ("EXEC",)], [SET], 0),
    ([("MULTI",)], [("DISCARD",), SET], 0),
    ([("WATCH", "k"), ("MULTI",)], [("WATCH", "k"), ("MULTI",), SET, ("EXEC",)], 0),
    ([("WATCH", "k")], [("UNWATCH",), SET], 0),
]


def connections_through_loading(cluster, beginnings):
    """Sends each list of commands on its own connection to a loading node. Returns that node and the connections once it is ready."""
    for node in cluster.nodes:
        node.kill()
    node = cluster.nodes[0]
    node.launch()
    eventually(lambda: node.connect(timeout=1), "it takes connections")
    connections = [node.connect() for _ in beginnings]
    for connection, commands in zip(connections, beginnings, strict=True):
        replies = connection.pipeline(commands)
        assert all(isinstance(reply, ErrorReply) and reply.code == "LOADING" for reply in replies), replies
    for other in cluster.others(node):
        other.launch()
    eventually(lambda: node.call("SET", "ready", 1) == "OK", "it has caught up")
    return node, connections


def is_closed_by(connection, commands):
    try:
        connection.pipeline(commands)
    except ConnectionError:
        return True
    return False


def take_key(node):
    """Deletes the key, and returns the databases that had it."""
    with node.connect() as connection:
        return [db for db in range(3) if connection.pipeline([("SELECT", db), ("DEL", "k")])[1] == 1]


def test_a_connection_continues_only_if_it_repeats_or_ends_its_refused_setup(cluster):
    node, connections = connections_through_loading(cluster, [case[0] for case in CLOSED + KEPT])
    for case, connection in zip(CLOSED + KEPT, connections, strict=True):
        with connection:
            assert (is_closed_by(connection, case[1]), take_key(node)) == (case in CLOSED, list(case[2:])), case


@pytest.mark.parametrize("bug", ["RefusedSetupIgnored"])
def test_the_check_finds_a_write_to_the_wrong_database(make_cluster, bug):
    cluster = make_cluster()
    cluster.environment |= {"QUORATE_INJECT_BUG": bug}
    cluster.start(3)
    if "BREAKS ITS PROMISES" not in cluster.nodes[0].log():
        pytest.skip("this binary has no injected bugs")
    node, (connection,) = connections_through_loading(cluster, [CLOSED[0][0]])
    with connection:
        assert (is_closed_by(connection, CLOSED[0][1]), take_key(node)) == (False, [0])


@pytest.mark.extended
def test_a_subscription_waits_until_the_node_has_caught_up(cluster):
    # The refused SELECT affects no subscription.
    node, (selecting,) = connections_through_loading(cluster, [[("SELECT", 3)]])
    with selecting:
        assert selecting.call("SUBSCRIBE", "news") == [b"subscribe", b"news", 1]

    node.call("ACL", "SETUSER", "default", "resetchannels", "&news")
    for each in cluster.nodes:
        each.kill()
    node.launch()
    eventually(lambda: node.connect(timeout=1), "it takes connections")
    cases = [("SUBSCRIBE", "news"), ("PSUBSCRIBE", "news"), ("SSUBSCRIBE", "news"), ("SUBSCRIBE", "secrets")]
    connections = [node.connect(timeout=60) for _ in cases]
    for connection, case in zip(connections, cases, strict=True):
        connection.sock.sendall(encode("GET", "k") + encode(*case))
        assert connection.receive().code == "LOADING"

    with node.connect() as leaving:
        leaving.send("SUBSCRIBE", "news")
        leaving.sock.shutdown(socket.SHUT_WR)
        assert leaving.sock.recv(1) == b"", "a client that has left keeps no connection"

    for other in cluster.others(node):
        other.launch()
    *accepted, denied = [connection.receive() for connection in connections]
    assert accepted == [[name.lower().encode(), b"news", 1] for name, _ in cases[:3]] and denied.code == "NOPERM"
    eventually(lambda: node.call("PUBLISH", "news", "back") == 2, "both subscribers count")
    assert connections[0].receive() == [b"message", b"news", b"back"]
    for connection in connections:
        connection.close()
