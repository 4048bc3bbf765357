"""The path of a user who moves an application from Redis to Quorate, and back.

The application first writes three batches on Redis alone. Its reports there are the expected ones. A second installation then writes the
first batch on Redis, the second on Quorate, and the third after the leader is killed. Each application takes two routes:

    route       moves in with       connects to         moves out with
    follower    a live import       a follower          a Redis replica, which follows through the failover
    proxy       an RDB file         `quorate proxy`     an export

`make spread-applications` takes a third route instead: six nodes in two groups, which hold other large data too.
"""

import os

import pytest
from support.cluster import eventually
from support.resp_client import as_map
from support.shards import wait_groups
from support.transfer import Beside, addr, quorate

LOG_TAIL_CHARACTERS = 6_000
# Background work may be in flight at the kill. TRYAGAIN is the reply of a node to the proxy, which asks whether it has caught up.
FAILOVER_ERRORS = {"UNKNOWN", "CLUSTERDOWN", "TRYAGAIN"}
ROUTES = os.environ.get("QUORATE_ROUTES", "follower,proxy").split(",")
# The other data of the route `spread`: more in each log than a node may fetch from another.
OTHER_DATABASE = 9
OTHER_MEGABYTES = 640
OTHER_JOBS = 500_000


class ThroughFollower:
    def __init__(self, cluster, beside):
        self.cluster = cluster
        self.beside = beside

    def move_in(self, source):
        """Returns the port for the application."""
        quorate("import", f"redis://{addr(source)}", "--into", addr(self.cluster.nodes[0]), "--cut-over")
        self.leader = self.cluster.leader()
        self.follower = self.cluster.others(self.leader)[0]
        self.replica = self.beside.redis("redis").follow(self.follower)
        return self.follower.port

    def kill_leader(self):
        """Returns before the election: a follower delays commands until there is a leader."""
        self.leader.kill()

    def move_out(self):
        """Returns a Redis that has the data."""
        eventually(lambda: "behind=0" in self.follower.info("replication")["quorate_mirror0"], "the replica has caught up")
        self.replica.call("REPLICAOF", "NO", "ONE")
        return self.replica


class ThroughProxy:
    def __init__(self, cluster, beside, start):
        self.cluster = cluster
        self.beside = beside
        self.start = start

    def move_in(self, source):
        quorate("import", source.save(), "--into", addr(self.cluster.nodes[0]))
        self.proxy = self.start(self.cluster.nodes[0].port).wait_fit(self.cluster.nodes)
        return self.proxy.port

    def kill_leader(self):
        """Returns when the proxy has noticed: before that, it may send a write to the dead node, and must then reply UNKNOWN."""
        leader = self.cluster.leader()
        leader.kill()
        self.cluster.leader(not_=leader)
        self.proxy.wait_fit(self.cluster.running)

    def move_out(self):
        export = self.beside.folder / "export.rdb"
        quorate("export", export, "--addr", addr(self.cluster.running[0]))
        return self.beside.redis("redis", f"dir {export.parent}", f"dbfilename {export.name}")


class ThroughGroups(ThroughProxy):
    """The application connects to one node, which lacks half of its keys. The leader of that half is killed."""

    def move_in(self, source):
        self.gateway = self.cluster.nodes[-1]
        wait_groups(self.gateway, 2)
        quorate("import", source.save(), "--into", addr(self.gateway))
        with self.gateway.connect(timeout=60) as client:
            client.call("SELECT", OTHER_DATABASE)
            for number in range(OTHER_MEGABYTES):
                client.call("SETRANGE", f"other:{number}", (1 << 20) - 1, "x")
            for _ in range(OTHER_JOBS // 5000):
                client.call("EVAL", "for n = 1, 5000 do redis.call('QADD', KEYS[1], n) end", 1, "jobs")
        return self.gateway.port

    def kill_leader(self):
        rows = map(as_map, self.gateway.ask("QUORATE", "SHARDS"))
        self.cluster.node(next(row["leader"] for row in rows if self.gateway.number not in row["nodes"])).kill()

    def move_out(self):
        with self.gateway.connect(timeout=60) as client:
            client.call("SELECT", OTHER_DATABASE)
            assert client.call("DBSIZE") == OTHER_MEGABYTES + 1
            client.call("FLUSHDB")
        return super().move_out()


def error_codes(*servers):
    """The first words of the errors that the servers have returned."""
    lines = [line for server in servers for line in server.call("INFO", "errorstats").decode().splitlines()]
    return {line.partition(":")[0].removeprefix("errorstat_") for line in lines if line.startswith("errorstat_")}


def reports_on_redis(application, redis):
    """The first and the last report. The application restarts at the same points as in a migration."""
    port = redis.address[1]
    with application.running_on(port):
        application.write(0)

    with application.running_on(port):
        first = application.report()
        application.write(1)
        application.write(2)

    with application.running_on(port):
        last = application.report()

    assert first != last
    return first, last


@pytest.fixture
def beside(tmp_path):
    processes = Beside(tmp_path)
    yield processes
    processes.close()


@pytest.fixture
def install(tmp_path):
    """Makes installations of an application. Their logs are shown if the test fails."""
    made = []

    def make(kind, name):
        made.append(kind(tmp_path / name))
        return made[-1]

    yield make
    for application in made:
        print(application.log_path, application.log()[-LOG_TAIL_CHARACTERS:], sep="\n")


@pytest.fixture(params=ROUTES)
def route(request, make_cluster, beside, start_proxy):
    if request.param == "spread":
        cluster = make_cluster(["announce-mode=standalone", "shards=6", "shard-placement=spread", "shard-groups=2"]).start(6)
        return ThroughGroups(cluster, beside, start_proxy)
    cluster = make_cluster(["announce-mode=standalone"]).start(3)
    return ThroughFollower(cluster, beside) if request.param == "follower" else ThroughProxy(cluster, beside, start_proxy)


@pytest.fixture
def migrate(route, beside, install):
    """Call it with a function that makes a RealApplication in a directory. It returns the report after all batches."""

    def run(kind):
        reference = install(kind, "reference")
        reference_redis = beside.redis("redis")
        first, last = reports_on_redis(reference, reference_redis)

        application = install(kind, "migrated")
        source = beside.redis("redis")
        with application.running_on(source.address[1]):
            application.write(0)

        port = route.move_in(source)
        source.kill()
        for node in route.cluster.nodes:
            node.call("CONFIG", "RESETSTAT")

        with application.running_on(port):
            assert application.report() == first, "after the import"
            application.write(1)
            errors = error_codes(*route.cluster.running)
            route.kill_leader()
            application.write(2)

        # After a restart, the application cannot answer from its memory.
        with application.running_on(port):
            assert application.report() == last, "after the failover"
            application.check_background_work(last)

        errors |= error_codes(*route.cluster.running) - FAILOVER_ERRORS
        # An import does not copy the script cache.
        assert errors <= error_codes(reference_redis) | {"NOSCRIPT"}, "Quorate returned errors that Redis did not"

        with application.running_on(route.move_out().address[1]):
            assert application.report() == last, "back on Redis"
        return last

    return run
