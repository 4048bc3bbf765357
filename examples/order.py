"""An order as a saga: reserve the money, cook, deliver, charge. If a step fails, the compensations run in reverse order.

    python order.py [port]
"""

import sys
import threading
import time
from collections.abc import Callable

import redis

ACCOUNTS = """#!lua name=accounts
local function move(from, to)
    return function(keys, args)
        local have = tonumber(redis.call('HGET', keys[1], from) or 0)
        if have < tonumber(args[1]) then return redis.error_reply('ERR too little is ' .. from) end
        redis.call('HINCRBY', keys[1], from, -args[1])
        return redis.call('HINCRBY', keys[1], to, args[1])
    end
end
redis.register_function('freeze', move('free', 'frozen'))
redis.register_function('thaw', move('frozen', 'free'))
redis.register_function('charge', move('frozen', 'paid'))
"""

db = redis.Redis(port=int(sys.argv[1]) if len(sys.argv) > 1 else 7001, decode_responses=True, protocol=3)


def order(name: str, account: str, price: int) -> str | None:
    """Starts the saga. Returns None if the order already exists, so a retry is safe."""
    added: str | None = db.execute_command(
        *("QSAGA", "food", name),
        *("STEP", f"FCALL freeze 1 {account} {price}", "CALL", "UNDO", f"FCALL thaw 1 {account} {price}", "CALL"),
        *("STEP", "cook", "GROUP", "kitchen", "WITHIN", 1800_000, "UNDO", "throw away", "GROUP", "kitchen"),
        *("STEP", "deliver", "GROUP", "drivers"),
        *("STEP", f"FCALL charge 1 {account} {price}", "CALL"),
    )
    return added


def work(group: str, can_do: Callable[[str, str], bool]) -> None:
    """Runs the steps of one group. A step can be delivered twice; its ID serves as the idempotency key."""
    while True:
        for token, step, job, *_ in db.execute_command("QPOP", "food", 10_000, "GROUP", group, "BLOCK", 2000) or ():
            end = ("QACK", "food", token) if can_do(step, job) else ("RELEASE", "food", token, "FATAL", "REASON", f"cannot {job}")
            try:
                db.execute_command(*end)
            except redis.ResponseError as error:
                # NOCLAIM: an earlier attempt succeeded but its reply was lost, or another worker has claimed the step after a timeout.
                print(step, error, file=sys.stderr)


def outcome(name: str) -> str:
    while (order := db.execute_command("QINFO", "food", "ID", name))["state"] not in ("done", "undone", "stuck"):
        time.sleep(0.05)
    return f"{name} {order['state']} {order['reason']}".rstrip()


db.function_load(ACCOUNTS, replace=True)
db.delete("food", "account:7")
db.hset("account:7", mapping={"free": 120})
for name in ("order:1", "order:2", "order:3"):
    order(name, "account:7", 40)
# The kitchen fails the second order.
for worker in (("kitchen", lambda step, job: (step, job) != ("order:2/2", "cook")), ("drivers", lambda step, job: True)):
    threading.Thread(target=work, args=worker, daemon=True).start()
for name in ("order:1", "order:2", "order:3"):
    print(outcome(name))
money = db.hgetall("account:7")
print("free", money["free"], "frozen", money["frozen"], "paid", money["paid"])
