"""The value of a secret parameter appears in no reply and no log."""

import pytest

NAMES = ["region-secret", "region-arbiter-password", "masterauth", "primaryauth", "tls-key-file-pass"]


@pytest.mark.slow_elections
def test_no_reply_and_no_log_has_a_secret(make_cluster):
    node = make_cluster(["slowlog-log-slower-than=0"]).start(1).nodes[0]
    with node.connect() as c, node.connect() as monitor:
        monitor.call("MONITOR")
        seen = c.pipeline([(*prefix, "CONFIG", "SET", name, "s3cret" * 3) for name in NAMES for prefix in ([], ["COMMAND", "GETKEYS"])])
        seen += c.pipeline([("CONFIG", "GET", "*"), ("SLOWLOG", "GET", -1), ("INFO", "everything"), ("ECHO", "finished")])
        seen.append(monitor.receive())
        while "finished" not in seen[-1]:
            seen.append(monitor.receive())
        assert c.call("CONFIG", "GET", "region-secret") == [b"region-secret", b"(set)"]
    node.terminate()
    assert "region-secret (redacted)" in node.log()
    assert "s3cret" not in f"{seen} {node.log()}"
