"""Job results, progress, dependencies, rate limits, time zones and the history of a key, which cluster version 7 introduced."""

import time

from patterns import DAY_MS, job
from support.resp_client import as_map

# The history is rebuilt from the log, however old that is.
HISTORY = "history-keep=2147483647"
RETAIN_MS = 366 * DAY_MS


def fill(node, name):
    """Writes the set `name`. Returns what its client holds."""
    queue, limited, call = f"flow:{name}:movies", f"flow:{name}:limited", node.call
    held = {"expires-ms": time.time() * 1000 + RETAIN_MS}
    call("QADD", queue, "encode", "ID", "video")
    call("QSET", queue, "RETAIN", RETAIN_MS)
    call("QADD", queue, "encode", "ID", "audio")
    call("QADD", queue, "merge", "ID", "merge", "AFTER", "video", "AFTER", "audio")
    video, held["audio"] = (claim[0] for claim in call("QPOP", queue, DAY_MS, "COUNT", 2))
    call("QCOMPLETE", queue, video, "video.mp4")
    call("QPROGRESS", queue, held["audio"], "40%")
    call("QADD", limited, "first")
    call("QADD", limited, "second")
    call("QSET", limited, "RATE", 1, RETAIN_MS)
    call("QACK", limited, call("QPOP", limited, DAY_MS)[0][0])
    call("QADD", f"flow:{name}:yearly", "report", "ID", "report", "CRON", "0 3 1 1 *", "TZ", "Asia/Tokyo")
    return held


def resume(node, name, held):
    """Continues the work of the set `name`, once."""
    queue = f"flow:{name}:movies"
    # Afterwards, only the digests of the replayed log cover the result and the rate limit.
    if time.time() * 1000 < held["expires-ms"] - DAY_MS:
        assert job(node, queue, "video")["result"] == "video.mp4"
        assert not node.call("QPOP", f"flow:{name}:limited", DAY_MS)
    assert "Asia/Tokyo" in job(node, f"flow:{name}:yearly", "report")["schedule"]
    assert (job(node, queue, "audio")["progress"], job(node, queue, "merge")["dependencies"]) == ("40%", 1)
    node.call("QCOMPLETE", queue, held["audio"], "audio.ogg")
    assert node.call("QPOP", queue, DAY_MS)[0][1] == b"merge"


def write_history(node):
    for line in (["SET", "price", 10], ["INCRBY", "price", 2], ["DEL", "price"]):
        node.call(*line)
        time.sleep(0.01)
    changes = history(node)
    assert [value for _, value in changes] == ["", "12", "10"], changes
    return changes


def history(node):
    """The time of each change, and the value after it."""
    times = [as_map(change)["time"] for change in node.call("QUORATE", "HISTORY", "price")]
    return [[ms, (node.call("QUORATE", "AT", ms, "GET", "price") or b"").decode()] for ms in times]
