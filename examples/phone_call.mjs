// A recurring server-side job: the database charges a phone call every second, even if the client that started it has exited.
//
//     node phone_call.mjs [host:port ...]
import { setTimeout as pause } from "node:timers/promises";
import { Call, Queue, connect } from "quorate";

// Charges for the time since the last run, so runs that were missed while the cluster had no leader are still paid for.
const CHARGE = `#!lua name=calls
redis.register_function('charge_call', function(keys, args)
    local now = redis.call('TIME')
    local ms = now[1] * 1000 + math.floor(now[2] / 1000)
    local cost = ms - redis.call('HGET', keys[1], 'charged_ms')
    redis.call('HSET', keys[1], 'charged_ms', ms)
    return redis.call('HINCRBY', keys[1], 'cost', cost)
end)
`;

const db = await connect(process.argv.length > 2 ? process.argv.slice(2) : "127.0.0.1:7001");
const calls = new Queue(db, "calls");
await db.function("LOAD", "REPLACE", CHARGE);

const [seconds, micros] = await db.time();
const begunMs = Number(seconds) * 1000 + Math.floor(Number(micros) / 1000);
await db.hset("call:17", { charged_ms: begunMs, cost: 0 });
await calls.add(new Call("FCALL", "charge_call", 1, "call:17"), { id: "call:17", every: 1000 });
await pause(1500);
await calls.cancel("call:17");
await db.fcall("charge_call", 1, "call:17");
const call = await db.hgetall("call:17");
console.log("charged for", Number(call.cost), "ms of", Number(call.charged_ms) - begunMs);
db.disconnect();
