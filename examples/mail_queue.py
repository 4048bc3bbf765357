"""A job queue of delayed mails. Each job has a result, or becomes a dead-letter job.

    python mail_queue.py [host:port ...]
"""

import sys

import quorate

db = quorate.connect(*sys.argv[1:] or ["127.0.0.1:7001"], decode_responses=True)
mail = quorate.Queue(db, "mail")


def send(job: quorate.Job) -> str:
    if job.data == "nobody":
        raise quorate.PermanentError("no such address")
    # Send the mail here, with job.id as the idempotency key. The counter is incremented exactly once.
    job.transaction.hincrby("mails", job.data, 1)
    return f"sent {job.id}"


db.delete("mail", "mails")
for to in ("ann", "bob", "nobody"):
    mail.add(to, id=f"hello:{to}", delay=0.2)
with mail.worker(send, concurrency=2, visibility_timeout=3):
    for to in ("ann", "bob", "nobody"):
        try:
            print(mail.result(f"hello:{to}"), "count", db.hget("mails", to))
        except quorate.JobFailed as failed:
            print("dead letter", failed.id, failed.reason)
