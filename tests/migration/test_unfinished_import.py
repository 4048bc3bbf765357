"""What other procedures do while a live import is unfinished."""

import json

import pytest
from support.resp_client import ErrorReply
from support.transfer import addr, quorate
from test_import_inputs import beside  # noqa: F401

# ruff: noqa: F811
pytestmark = pytest.mark.slow_elections


def interrupted_import(make_cluster, beside, settings=()):
    node, source = make_cluster(list(settings)).start(1).nodes[0], beside.redis()
    source.call("SET", "session", "x", "EX", 3600)
    command = ["import", f"redis://{addr(source)}", "--into", addr(node)]
    importer = beside.quorate(*command)
    importer.wait_says("following")
    importer.kill()
    return node, source, command


def test_replicas_and_key_restores_are_refused_until_the_cut_over(make_cluster, beside, tmp_path):
    node, _, command = interrupted_import(make_cluster, beside, ["maxmemory=100mb", "maxmemory-policy=volatile-lru"])
    for line in (["PSYNC", "?", -1], ["SYNC"]):
        with pytest.raises(ErrorReply, match="import is not finished"):
            node.call(*line)
    quorate("backup", "--addr", addr(node), "--to", tmp_path / "backup")
    assert "TTLs are postponed" in quorate("restore", tmp_path / "backup", "--into", addr(node), "--match", "*", ends_with=1)

    assert "may have evicted keys: comparing all keys" in quorate(*command, "--cut-over", "--samples", 1)
    assert node.call("PSYNC", "?", -1).startswith("FULLRESYNC")


@pytest.mark.parametrize("has_newer_writes", [True, False])
def test_a_resumed_cut_over_notices_newer_writes(make_cluster, beside, has_newer_writes):
    node, source, command = interrupted_import(make_cluster, beside)
    # The state of a cut-over that has begun to set the TTLs.
    state = json.loads(node.call("HGET", "quorate:import", "state")) | {"is_finishing": True}
    node.call("HSET", "quorate:import", "state", json.dumps(state))

    if has_newer_writes:
        source.call("SET", "order", 1)
        assert "1 keys differ since the interrupted one" in quorate(*command, "--cut-over", ends_with=1)
        command.append("--anew")
    assert "Done" in quorate(*command, "--cut-over")
    assert node.call("EXISTS", "order") == has_newer_writes and 0 < node.call("TTL", "session") <= 3600
