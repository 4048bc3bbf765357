"""No command runs without the SELECT, MULTI or WATCH that a loading node has refused."""

import pytest
from support.cluster import eventually
from support.resp_client import ErrorReply

SET = ("SET", "k", "v")

# What a client sends while the node is loading, what it sends afterwards, and the database that then has the key.
CLOSED = [
    ([("SELECT", 1)], [SET]),
    ([("SELECT", 1)], [("INFO",), ("PING",), ("CLIENT", "SETNAME", "app"), SET]),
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
