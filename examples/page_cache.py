"""Cache stampede prevention: 100 readers request a missing page at once, and its origin, which takes 500 ms, is queried once.

    python page_cache.py [port]
"""

import sys
import threading
import time

import redis

db = redis.Redis(port=int(sys.argv[1]) if len(sys.argv) > 1 else 7001, decode_responses=True)
asked: list[str] = []


def ask_the_source(name: str) -> str:
    asked.append(name)
    time.sleep(0.5)
    return f"the text of {name}"


def page(name: str) -> str | bytes:
    if (found := db.get(name)) is not None:
        return found
    # One reader gets the cache lease. The others block until it has filled the key.
    value, token, _ = db.execute_command("GETLEASE", name, 5000, "BLOCK", 3000) or (None, None, 0)
    if value is None:
        value = ask_the_source(name)
        if token:
            # IFTOKEN rejects the value if the key was invalidated while the origin was being queried.
            db.execute_command("SET", name, value, "IFTOKEN", token, "PX", 60_000, "JITTER", 6000)
    return value


db.delete("page:7")
readers = [threading.Thread(target=page, args=("page:7",)) for _ in range(100)]
for reader in readers:
    reader.start()
for reader in readers:
    reader.join()
print("readers:", len(readers), "asked:", len(asked))
