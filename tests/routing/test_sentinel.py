"""Every node answers clients of Redis Sentinel, and tells them of a change of leader."""

import pytest

from support.cluster import eventually
from support.resp_client import ErrorReply, as_map


def ask(node, *words):
    return node.call("SENTINEL", *words)


def address(node):
    return [node.host.encode(), str(node.port).encode()]


def described(fields):
    """What is told of a node: all texts, and its address."""
    told = as_map(fields)
    return told, [told["ip"].encode(), told["port"].encode()]


@pytest.mark.slow_elections
def test_every_node_names_the_leader_and_tells_when_it_changes(cluster):
    leader = cluster.leader()
    others = cluster.others(leader)
    for node in cluster.nodes:
        assert ask(node, "GET-MASTER-ADDR-BY-NAME", "mymaster") == address(leader)
        assert ask(node, "get-master-addr-by-name", "another") is None
        master, where = described(ask(node, "MASTER", "mymaster"))
        assert [as_map(fields)["name"] for fields in ask(node, "MASTERS")] == ["mymaster"]
        assert (master["name"], master["flags"], where) == ("mymaster", "master", address(leader))
        assert master["num-slaves"] == master["num-other-sentinels"] == "2"
        replicas = [described(fields) for fields in ask(node, "REPLICAS", "mymaster")]
        assert sorted(where for _, where in replicas) == sorted(map(address, others))
        assert {(told["flags"], told["master-port"], told["master-link-status"]) for told, _ in replicas} == {("slave", str(leader.port), "ok")}
        sentinels = [described(fields) for fields in ask(node, "SENTINELS", "mymaster")]
        assert sorted(where for _, where in sentinels) == sorted(map(address, cluster.others(node)))
        assert ask(node, "CKQUORUM", "mymaster") == "OK 3 usable Sentinels. Quorum and failover authorization can be reached"
        assert ask(node, "MYID").decode() not in {told["runid"] for told, _ in sentinels}
    for words, error in {
        ("MASTER", "another"): "ERR No such master with that name",
        ("MASTER",): "ERR wrong number of arguments for 'sentinel|master' command",
        ("NOPE",): "ERR unknown subcommand 'NOPE'. Try SENTINEL HELP.",
    }.items():
        with pytest.raises(ErrorReply) as raised:
            ask(leader, *words)
        assert str(raised.value) == error

    # What an operator of Sentinel types.
    assert ask(leader, "FAILOVER", "mymaster") == "OK"
    eventually(lambda: ask(leader, "GET-MASTER-ADDR-BY-NAME", "mymaster") not in (None, address(leader)), "another one leads")
    leader = cluster.leader(not_=leader)
    others = cluster.others(leader)
    for node in others:
        eventually(lambda: ask(node, "GET-MASTER-ADDR-BY-NAME", "mymaster") == address(leader), "all know it")

    listeners = []
    for node in others:
        listener = node.connect()
        listener.send("SUBSCRIBE", "+switch-master")
        listener.send("PSUBSCRIBE", "+sl*")
        listener.receive(), listener.receive()
        listeners.append(listener)
    leader.kill()
    new = cluster.leader(not_=leader)
    (old_host, old_port), (host, port) = address(leader), address(new)
    for node, listener in zip(others, listeners):
        assert listener.receive() == [b"message", b"+switch-master", b" ".join([b"mymaster", old_host, old_port, host, port])]
        was = old_host + b":" + old_port
        told = b" ".join([b"slave", was, old_host, old_port, b"@", b"mymaster", host, port])
        assert listener.receive() == [b"pmessage", b"+sl*", b"+slave", told]
        assert ask(node, "GET-MASTER-ADDR-BY-NAME", "mymaster") == address(new)
        listener.close()

    def flags():
        return {described(fields)[1][1]: as_map(fields)["flags"] for fields in ask(new, "REPLICAS", "mymaster")}

    other = next(node for node in others if node is not new)
    expected = {address(leader)[1]: "slave,s_down,disconnected", address(other)[1]: "slave"}
    eventually(lambda: flags() == expected, "clients are not sent to the one that is dead")
    # After a long election, the node reports a quorum only when its next read has completed.
    assert eventually(lambda: ask(new, "CKQUORUM", "mymaster"), "it has a quorum").startswith("OK 2 usable Sentinels")


def test_its_name_roles_and_rights_are_settings(cluster):
    leader = cluster.leader()
    follower = cluster.others(leader)[0]
    assert leader.call("CONFIG", "SET", "sentinel-master-name", "shop cache", "announce-role", "master") == "OK"
    cluster.wait_caught_up()
    for name, there in (b"mymaster", False), (b"shop", True), (b"cache", True):
        assert ask(follower, "GET-MASTER-ADDR-BY-NAME", name) == (address(leader) if there else None)
    assert [as_map(fields)["name"] for fields in ask(follower, "MASTERS")] == ["shop", "cache"]
    for node in cluster.nodes:
        assert node.call("ROLE")[0] == b"master" and len(node.call("ROLE")[2]) == 2
        assert node.info("replication")["role"] == "master"
        assert as_map(node.call("HELLO", "2"))["role"] == "master"
    assert leader.call("CONFIG", "SET", "announce-role", "actual") == "OK"
    cluster.wait_caught_up()
    assert follower.call("ROLE")[0] == b"slave" and follower.info("replication")["role"] == "slave"

    # As in Redis it is for administrators, and each question can be allowed by itself.
    leader.call("ACL", "SETUSER", "app", "on", "nopass", "~*", "+@all", "-@dangerous")
    leader.call("ACL", "SETUSER", "finder", "on", "nopass", "+sentinel|get-master-addr-by-name")
    cluster.wait_caught_up()
    with follower.connect() as client:
        assert client.call("AUTH", "app", "x") == "OK"
        with pytest.raises(ErrorReply, match="NOPERM User app has no permissions to run the 'sentinel' command"):
            client.call("SENTINEL", "MASTERS")
        assert client.call("AUTH", "finder", "x") == "OK"
        assert client.call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "shop") == address(leader)
        with pytest.raises(ErrorReply, match="NOPERM"):
            client.call("SENTINEL", "MASTERS")
