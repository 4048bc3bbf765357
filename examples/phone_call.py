"""A recurring server-side job: the database charges a phone call every second, even if the client that started it has exited.

    python phone_call.py [host:port ...]
"""

import sys
import time

import quorate

# Charges for the time since the last run, so runs that were missed while the cluster had no leader are still paid for.
CHARGE = """#!lua name=calls
redis.register_function('charge_call', function(keys, args)
    local now = redis.call('TIME')
    local ms = now[1] * 1000 + math.floor(now[2] / 1000)
    local cost = ms - redis.call('HGET', keys[1], 'charged_ms')
    redis.call('HSET', keys[1], 'charged_ms', ms)
    return redis.call('HINCRBY', keys[1], 'cost', cost)
end)
"""

db = quorate.connect(*sys.argv[1:] or ["127.0.0.1:7001"], decode_responses=True)
calls = quorate.Queue(db, "calls")
db.function_load(CHARGE, replace=True)

seconds, micros = db.time()
begun_ms = seconds * 1000 + micros // 1000
db.hset("call:17", mapping={"charged_ms": begun_ms, "cost": 0})
calls.add(quorate.Call("FCALL", "charge_call", 1, "call:17"), id="call:17", every=1)
time.sleep(1.5)
calls.cancel("call:17")
db.fcall("charge_call", 1, "call:17")
call = db.hgetall("call:17")
print("charged for", call["cost"], "ms of", int(call["charged_ms"]) - begun_ms)
