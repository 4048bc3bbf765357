"""A durable subscription: the subscriber stops partway through a stream, resumes, and bills every entry exactly once.

    python feed.py [host:port ...]
"""

import sys

import quorate

db = quorate.connect(*sys.argv[1:] or ["127.0.0.1:7001"], decode_responses=True)


def bill(batch: quorate.Batch) -> None:
    for _, fields in batch.entries:
        batch.transaction.incrby("billed", int(fields["price"]))


db.delete("news", "billed")
for n in range(1, 31):
    db.xadd("news", {"price": n})
quorate.Subscriber(db, "news", "billing", count=10).poll(bill)
resumed = quorate.Subscriber(db, "news", "billing", count=10)
while resumed.poll(bill):
    pass
print("billed", db.get("billed"), "of", 30 * 31 // 2)
