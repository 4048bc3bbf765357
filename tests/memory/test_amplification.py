"""Short commands with large effects or replies take bounded memory (R201, R203)."""

import contextlib

from support.cluster import eventually
from support.resp_client import encode
from test_relayed_replies import MB, peak


def test_writes_across_logs_are_split_or_refused(make_cluster):
    node = make_cluster(["shards=2", "shard-logs=separate", "maxmemory=64mb", "write-timeout=60000"]).start(1).nodes[0]
    eventually(lambda: node.status()["slots-to-move"] == 0, "both shards have their slots")
    with node.connect(timeout=120) as c:
        target = next(key for key in range(99) if c.call("QUORATE", "SLOTS", "OF", key) != c.call("QUORATE", "SLOTS", "OF", "source"))
        c.call("SET", "source", "x" * MB)
        copy = ("COPY", "source", target, "REPLACE")
        assert str(c.pipeline([("MULTI",), ("INCR", "n"), *[copy] * 100, ("EXEC",)])[-1]).startswith("OOM the transaction was not applied")
        script = "for i = 1, 100 do redis.call('copy', KEYS[1], KEYS[2], 'replace') end"
        c.call("QSAGA", "jobs", "saga", "STEP", f'EVAL "{script}" 2 source {target}', "CALL")
        eventually(lambda: "not applied" in str(c.call("QINFO", "jobs", "ID", "saga")), "the job fails", timeout=120)
        assert c.call("EXISTS", "n", target) == 0
        c.call("CONFIG", "SET", "maxmemory", 0)
        assert c.pipeline([copy, ("INCR", "n")] * 25)[1::2] == list(range(1, 26))
        assert c.call("STRLEN", target) == MB


def test_a_pipeline_of_writes_that_return_a_value_waits_for_its_client(make_cluster):
    node = make_cluster(["shards=1"]).start(1).nodes[0]
    node.call("SET", "k", "x" * 300_000)
    before = peak(node)
    with node.connect(timeout=120) as c:
        c.sock.sendall(encode("GETEX", "k", "EX", 3600) * 1000)
        assert all(len(c.receive()) == 300_000 for _ in range(1000))
    assert peak(node) - before < 200 * MB


def test_one_large_entry_for_many_blocked_readers(make_cluster):
    node = make_cluster(["shards=1", "queue-memory-limit=64mb"]).start(1).nodes[0]
    with contextlib.ExitStack() as stack:
        for _ in range(100):
            stack.enter_context(node.connect()).send("XREAD", "BLOCK", 0, "STREAMS", "s", "$")
        eventually(lambda: node.info("clients")["blocked_clients"] == "100", "all readers wait")
        before = peak(node)
        node.call("XADD", "s", "*", "f", "x" * 8 * MB, timeout=120)
        eventually(lambda: node.info("clients")["blocked_clients"] == "0", "all readers are served")
        assert peak(node) - before < 600 * MB


def test_copies_in_a_transaction_and_due_jobs_take_bounded_memory(make_cluster):
    node = make_cluster(["shards=1", "maxmemory=64mb"]).start(1).nodes[0]
    with node.connect(timeout=120) as c:
        c.call("XADD", "s", "*", "f", "x" * 5 * MB)
        before = peak(node)
        copies = [("MULTI",), *[("COPY", "s", n) for n in range(40)], ("DEL", *range(40)), ("EXEC",)]
        assert "request-memory-max" in str(c.pipeline(copies)[-1])
        c.call("CONFIG", "SET", "request-memory-max", "1gb")
        assert c.pipeline(copies)[-1][-1] == 40
        c.call("CONFIG", "SET", "request-memory-max", 0)
        eventually(lambda: c.call("SET", "k", "v"), "the copies are freed")
        c.pipeline([("MULTI",), *[("QADD", "jobs", f"SETRANGE {n} {5 * MB} x", "CALL") for n in range(100)], ("EXEC",)])
        eventually(lambda: c.call("QINFO", "jobs")[1] == 0, "each job has had an attempt")
        assert 0 < c.call("EXISTS", *range(100)) < 60
    assert peak(node) - before < 400 * MB
