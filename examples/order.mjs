// An order as a saga: reserve the money, cook, deliver, charge. If a step fails, the compensations run in reverse order.
//
//     node order.mjs [port]
import { setTimeout as pause } from "node:timers/promises";
import { Redis } from "ioredis";

const ACCOUNTS = `#!lua name=accounts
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
`;

const db = new Redis({ port: Number(process.argv[2] ?? 7001) });

/**
 * Starts the saga. Resolves to null if the order already exists, so a retry is safe.
 * @param {string} name @param {string} account @param {number} price
 */
const order = (name, account, price) =>
    db.call("QSAGA", "food", name, [
        ...["STEP", `FCALL freeze 1 ${account} ${price}`, "CALL", "UNDO", `FCALL thaw 1 ${account} ${price}`, "CALL"],
        ...["STEP", "cook", "GROUP", "kitchen", "WITHIN", 1800_000, "UNDO", "throw away", "GROUP", "kitchen"],
        ...["STEP", "deliver", "GROUP", "drivers"],
        ...["STEP", `FCALL charge 1 ${account} ${price}`, "CALL"],
    ]);

/**
 * Runs the steps of one group. A step can be delivered twice; its ID serves as the idempotency key.
 * @param {string} group @param {(step: string, job: string) => boolean} canDo
 */
async function work(group, canDo) {
    const own = db.duplicate(); // a blocking command needs its own connection
    for (;;) {
        for (const [token, step, job] of (await own.call("QPOP", "food", 10_000, "GROUP", group, "BLOCK", 2000)) ?? []) {
            const end = canDo(step, job) ? ["QACK", "food", token] : ["RELEASE", "food", token, "FATAL", "REASON", `cannot ${job}`];
            // NOCLAIM: an earlier attempt succeeded but its reply was lost, or another worker has claimed the step after a timeout.
            await db.call(...end).catch((error) => console.error(step, error.message));
        }
    }
}

/** @param {string} name */
async function outcome(name) {
    for (;;) {
        const [, , , , , state, , reason] = await db.call("QINFO", "food", "ID", name);
        if (["done", "undone", "stuck"].includes(state)) return `${name} ${state} ${reason}`.trimEnd();
        await pause(50);
    }
}

await db.function("LOAD", "REPLACE", ACCOUNTS);
await db.del("food", "account:7");
await db.hset("account:7", { free: 120 });
for (const name of ["order:1", "order:2", "order:3"]) await order(name, "account:7", 40);
// The kitchen fails the second order.
work("kitchen", (step, job) => step !== "order:2/2" || job !== "cook");
work("drivers", () => true);
for (const name of ["order:1", "order:2", "order:3"]) console.log(await outcome(name));
const money = await db.hgetall("account:7");
console.log("free", money.free, "frozen", money.frozen, "paid", money.paid);
process.exit();
