"""A durable subscription: the subscriber stops partway through a stream, resumes, and bills every entry exactly once.

    python feed.py [port]
"""

import sys

import redis

db = redis.Redis(port=int(sys.argv[1]) if len(sys.argv) > 1 else 7001, decode_responses=True)


def bill(patience: float) -> None:
    """Bills the unread entries. Stops early after `patience` batches, as if it had crashed."""
    while news := db.execute_command("XSUB", "news", "billing", "COUNT", 10):
        if patience == 0:
            return
        patience -= 1
        first, last, entries = news
        with db.pipeline() as work:
            for _, (_, price) in entries:
                work.incrby("billed", price)
            # The writes and the acknowledgement commit atomically.
            work.execute_command("XGROUP", "ACK", "news", "billing", first, last)
            try:
                work.execute()
            except redis.ResponseError as error:
                # NOCLAIM: an earlier attempt billed this batch, but its reply was lost. The next XSUB continues after the batch.
                print(error, file=sys.stderr)


db.delete("news", "billed")
db.xgroup_create("news", "billing", "$", mkstream=True)
for n in range(1, 26):
    db.xadd("news", {"price": n})
bill(1)
for n in range(26, 31):
    db.xadd("news", {"price": n})
bill(float("inf"))
print("billed", db.get("billed"), "of", 30 * 31 // 2)
