"""redis-py with the settings of an application that has used Redis Sentinel: all three nodes are its Sentinels. It writes to the
leader that they name, and goes on by itself when that one dies. It repeats commands by itself, so setting again does no harm."""

from redis.exceptions import ConnectionError, TimeoutError
from redis.sentinel import Sentinel

from play import Play


def work(play, client, who):
    """Sets and reads back. How many times the library has given up."""
    given_up = 0
    for n in play.rounds(25):
        key = f"key:{who}:{n}"
        while True:
            try:
                assert client.set(key, n) and int(client.get(key)) == n
                break
            except (ConnectionError, TimeoutError):
                given_up += 1
    return n + 1, given_up


play = Play()
sentinel = Sentinel([("127.0.0.1", port) for port in play.nodes], socket_timeout=2)
assert sentinel.discover_master("mymaster") == ("127.0.0.1", play.nodes[0])
assert sorted(port for _, port in sentinel.discover_slaves("mymaster")) == sorted(play.survivors)

master = sentinel.master_for("mymaster", socket_timeout=10)
replica = sentinel.slave_for("mymaster", socket_timeout=10)
(rounds, given_up), (more, also) = play.together(lambda: work(play, master, "master"), lambda: work(play, replica, "replica"))
for who, count in ("master", rounds), ("replica", more):
    assert [int(n) for n in master.mget([f"key:{who}:{n}" for n in range(count)])] == list(range(count))
_, port = sentinel.discover_master("mymaster")
assert port in play.survivors
assert master.connection_pool.master_address == ("127.0.0.1", port), "it has gone on to the new leader"
play.end(rounds=rounds, given_up=given_up + also)
