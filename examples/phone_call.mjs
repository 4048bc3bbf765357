// A recurring server-side job: the database charges a phone call every second, even if the client that started it has exited.
//
//     node phone_call.mjs [port]
import { setTimeout as pause } from "node:timers/promises";
import { Redis } from "ioredis";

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

const db = new Redis({ port: Number(process.argv[2] ?? 7001) });
await db.function("LOAD", "REPLACE", CHARGE);

const [seconds, micros] = await db.time();
const begunMs = Number(seconds) * 1000 + Math.floor(Number(micros) / 1000);
await db.hset("call:17", { charged_ms: begunMs, cost: 0 });
await db.call("QADD", "calls", "FCALL charge_call 1 call:17", "CALL", "ID", "call:17", "EVERY", 1000);
await pause(1500);
await db.multi().call("QJOB", "CANCEL", "calls", "call:17").fcall("charge_call", 1, "call:17").exec();
const call = await db.hgetall("call:17");
console.log("charged for", Number(call.cost), "ms of", Number(call.charged_ms) - begunMs);
db.disconnect();
