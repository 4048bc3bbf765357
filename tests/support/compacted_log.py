"""A node whose oldest keys are only in a snapshot."""

from support.cluster import Node, eventually

KEYS = 150
SETTINGS = ["segment-size=1mb", "log-keep-size=0", "scrub-rate=1gb", "shards=1"]


def fill(node: Node) -> None:
    """Writes `KEYS` keys, of which the first are only in a snapshot."""
    with node.connect() as connection:
        for n in range(KEYS):
            assert connection.call("SET", f"k:{n}", "v" * 30_000) == "OK"
            if n == KEYS // 2:
                assert connection.call("SAVE") == "OK"
    eventually(lambda: not (node.folder / f"log/{1:020}.log").exists(), "the log is compacted")
