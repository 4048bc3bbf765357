// An order as a saga: reserve the money, cook, deliver, charge. If a step fails, the compensations run in reverse order.
//
//     node order.mjs [host:port ...]
import { Call, PermanentError, Queue, connect } from "quorate";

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

const db = await connect(process.argv.length > 2 ? process.argv.slice(2) : "127.0.0.1:7001");
const food = new Queue(db, "food");
const [freeze, thaw, charge] = ["freeze", "thaw", "charge"].map((name) => new Call("FCALL", name, 1, "account:7", 40));
const steps = [{ data: freeze, undo: thaw }, { data: "cook", within: 1800_000, undo: "throw away" }, { data: "deliver" }, { data: charge }];

/** @param {import("quorate").Job} step */
function work(step) {
    // The kitchen fails the second order.
    if (step.id === "order:2/2") throw new PermanentError(`cannot ${step.data}`);
}

await db.function("LOAD", "REPLACE", ACCOUNTS);
await db.del("food", "account:7");
await db.hset("account:7", { free: 120 });
const worker = food.worker(work, { visibilityTimeout: 3000 });
for (const name of ["order:1", "order:2", "order:3"]) {
    await food.addSaga(name, steps);
    console.log(name, await food.result(name).then(() => "done", (failed) => `undone ${failed.reason}`));
}
const money = await db.hgetall("account:7");
console.log("free", money.free, "frozen", money.frozen, "paid", money.paid);
await worker.close();
db.disconnect();
