"""go-redis, with the settings of the manual, keeps writing while the leader is killed, cut off or stopped.

The program in go/ answers the steps of test_cluster_mode_clients.py, and these:

| step | result |
|---|---|
| start | starts several writers, each with its own client; their number |
| reset | starts the streaks again; 0 |
| streaks | for each writer, how many writes have succeeded since its last error |
| stop | the keys whose INCR was acknowledged, and the errors |
"""

import json
import time
from contextlib import ExitStack, closing

import pytest
from support.bus_relay import BusRelay
from support.cluster import eventually
from support.shards import call_whole, wait_for_primaries
from test_cluster_mode_clients import Program
from test_unavailable_leader import MODES

pytestmark = pytest.mark.extended

# `write-timeout` keeps its default, because the manual's timeouts are meant for that.
TIMING = ["heartbeat-interval=100", "election-timeout-min=500", "election-timeout-max=700"]
# Below the 60 s after which go-redis 9.22 reloads the slot map by itself. A silent node costs two or three timeouts of 10 s.
RESUME_LIMIT_S = 45
# So many new keys in a row reach every shard.
STREAK = 30
# The client's mode, and the settings of the nodes.
CASES = {
    "single": ("single", ["shards=1"]),
    "sentinel": ("sentinel", MODES["sentinel"]),
    **{layout: ("cluster", MODES[layout]) for layout in ("cluster", "shared", "separate")},
}


def wait_for_writers(client):
    client.run("reset")
    streaks = []

    def all_write():
        streaks[:] = json.loads(client.run("streaks"))
        return min(streaks) >= STREAK

    try:
        eventually(all_write, "writes", RESUME_LIMIT_S)
    except AssertionError as error:
        raise AssertionError(f"a writer is stuck after {RESUME_LIMIT_S} s; writes in a row: {streaks}") from error


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("fault", ["kill", "partition", "sigstop"])
def test_writers_resume_and_lose_no_acknowledged_write(make_cluster, go_program, figures, fault, case):
    mode, settings = CASES[case]
    cluster = make_cluster([*TIMING, *settings])
    with closing(BusRelay(cluster)) as relay, ExitStack() as stack:
        relay.start(3)
        if "cluster-enabled=yes" in settings:
            wait_for_primaries(cluster, 3)
        old = cluster.leader()
        survivors = cluster.others(old)
        # A single address is that of the first node, which must survive. The other modes get the leader first.
        cluster.nodes = [*survivors, old] if mode == "single" else [old, *survivors]
        client = Program(stack, "go-redis", [go_program, mode], cluster)
        client.run("start")
        wait_for_writers(client)

        if fault == "partition":
            relay.isolated = old.number
        elif fault == "kill":
            old.kill()
        else:
            old.stop()
        since = time.monotonic()
        cluster.leader(among=survivors)
        wait_for_writers(client)
        resumed_s = round(time.monotonic() - since, 1)

        load = json.loads(client.run("stop"))
        keys = load["acknowledged"]
        counts = dict(zip(keys, call_whole(survivors[0], "MGET", *keys), strict=True))
        assert not [key for key, count in counts.items() if count is None], "acknowledged writes are lost"
        repeated = [key for key, count in counts.items() if count != b"1"]
        # Only the cluster client resends a write.
        assert mode == "cluster" or not repeated
        assert mode != "single" or not load["errors"]
        figures(version=client.run("version"), resumed_s=resumed_s, writes=len(keys), errors=len(load["errors"]), repeated=len(repeated))

        # A client that starts during the fault finds the majority too.
        client = Program(stack, "new go-redis", [go_program, mode], cluster)
        client.retry("write", "new", 100)
        assert client.run("read", "new") == 100
