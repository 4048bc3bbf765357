"""An order as a saga: reserve the money, cook, deliver, charge. If a step fails, the compensations run in reverse order.

    python order.py [host:port ...]
"""

import sys

import quorate
from quorate import Call, Step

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

db = quorate.connect(*sys.argv[1:] or ["127.0.0.1:7001"], decode_responses=True)
food = quorate.Queue(db, "food")
freeze, thaw, charge = (Call("FCALL", function, 1, "account:7", 40) for function in ("freeze", "thaw", "charge"))
steps = [Step(freeze, undo=thaw), Step("cook", within=1800, undo="throw away"), Step("deliver"), Step(charge)]


def work(step: quorate.Job) -> None:
    # The kitchen fails the second order.
    if step.id == "order:2/2":
        raise quorate.PermanentError(f"cannot {step.data}")


db.function_load(ACCOUNTS, replace=True)
db.delete("food", "account:7")
db.hset("account:7", "free", 120)
with food.worker(work, visibility_timeout=3):
    for name in ("order:1", "order:2", "order:3"):
        food.add_saga(name, steps)
        try:
            food.result(name)
            print(name, "done")
        except quorate.JobFailed as failed:
            print(name, "undone", failed.reason)
print("free {free} frozen {frozen} paid {paid}".format_map(db.hgetall("account:7")))
