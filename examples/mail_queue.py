"""A job queue of delayed mails. A job that fails is retried, and becomes a dead-letter job after its last attempt.

    python mail_queue.py [port]
"""

import sys
import threading

import redis

db = redis.Redis(port=int(sys.argv[1]) if len(sys.argv) > 1 else 7001, decode_responses=True, protocol=3)
sent: dict[str, str] = {}


def send(to: str, name: str) -> None:
    if to == "nobody":
        raise ValueError("no such address")
    # The mail service deduplicates by job ID, because a worker can crash between sending and QACK.
    sent[name] = to


def left() -> int:
    jobs: dict[str, int] = db.execute_command("QINFO", "mail")
    return jobs["waiting"] + jobs["delayed"] + jobs["taken"]


def work() -> None:
    while left():
        for token, name, to, *_ in db.execute_command("QPOP", "mail", 10_000, "BLOCK", 1000) or ():
            with db.pipeline() as end:
                try:
                    send(to, name)
                    end.hincrby("mails", to, 1)
                    end.execute_command("QACK", "mail", token)
                except ValueError as error:
                    end.execute_command("RELEASE", "mail", token, "REASON", str(error))
                try:
                    end.execute()
                except redis.RedisError as error:
                    # Safe to ignore: if the job is not complete, it is redelivered after its visibility timeout.
                    print(name, error, file=sys.stderr)


db.delete("mail")
db.execute_command("QSET", "mail", "TRIES", 2, "BACKOFF", 100)
for to in ("ann", "bob", "nobody"):
    db.execute_command("QADD", "mail", to, "ID", f"hello:{to}", "DELAY", 200)
# A job with this ID is already waiting, so this adds nothing.
db.execute_command("QADD", "mail", "ann", "ID", "hello:ann", "DELAY", 200)
workers = [threading.Thread(target=work) for _ in range(2)]
for worker in workers:
    worker.start()
for worker in workers:
    worker.join()
for name in sorted(sent):
    print("sent", name)
_, dead = db.execute_command("QINFO", "mail", "LIST", "dead", 0)
for job in dead:
    print("given up", job["id"], job["reason"])
