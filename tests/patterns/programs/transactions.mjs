// Each form that a user of ioredis may write on the transaction of a job, a subscriber or a lock either works or throws: transactions.mjs ADDRESS.
import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { Queue, Subscriber, connect, withLock } from "quorate";
import { address, runAll } from "./support.mjs";

const db = await connect(address);
const quiet = { onFailed() {} };

// A function of a transaction and a key, with the value of the key after the commit, or with the error after which the key does not exist.
const FORMS = [
    [(t, k) => t.incr(k), 1],
    [async (t, k) => void (await t.incr(k).incr(k)), 2],
    [(t, k) => t.get(k).incr(k), 1],
    [(t, k) => t.incr(k, () => {}), 1],
    [(t, k) => t.addBatch([["incr", k], ["incrby", k, 2]]), 3],
    [(t, k) => t.incr(k).set(k, t.length), 2],
    [(t, k) => t.select(1).set(k, 9).select(0).incr(k), 1],
    [(t, k) => (t.defineCommand("bump", { numberOfKeys: 1, lua: `return redis.call('INCR', KEYS[1]) -- ${k}` }), t.bump(k)), 1],
    [(t, k) => t.incr(k).exec(), /do not execute/],
    [(t, k) => void t.incr(k).exec(() => {}), /do not execute/],
    [(t, k) => t.incr(k).execBuffer(), /do not execute/],
    [(t, k) => t.incr(k).call("EXEC"), /cannot contain EXEC/],
    [(t, k) => t.incr(k).discard().incr(k), /cannot contain DISCARD/],
    [(t, k) => t.multi().incr(k), /cannot contain MULTI/],
    [(t, k) => t.watch(k).incr(k), /cannot contain WATCH/],
    [(t, k) => t.incr(k).reset(), /cannot contain RESET/],
    [(t, k) => t.incr(k).select(1), /SELECT/],
    [(t, k) => t.set(k, Number(t.get(k)) + 1), /no reply/],
    [(t, k) => t.set(k, t.get(k)), /no reply/],
    [(t, k) => (function* () { yield t.incr(k); })(), /generator/],
];
// The transaction of a lock returns the replies to its reads.
const AWAITED_READ = [async (t, k) => (await t.exists(k)) && t.incr(k), /no reply/];
const HANDLER_FORMS = [...FORMS, AWAITED_READ];

/** `commit` gets a form, its key and its position. */
async function check(name, forms, commit) {
    for (const [at, [form, expected]] of forms.entries()) {
        const key = `${name}:${at}`;
        if (expected instanceof RegExp) await assert.rejects(commit(form, key, at), expected, String(form));
        else await commit(form, key, at);
        assert.equal(await db.get(key), expected instanceof RegExp ? null : String(expected), String(form));
    }
}

async function checkJobs(name, handler, options) {
    const queue = new Queue(db, name);
    const worker = queue.worker(handler, { ...quiet, ...options });
    await check(name, HANDLER_FORMS, async (form, id, at) => assert.equal(await queue.result(await queue.add(at, { id, tries: 1 })), null));
    await worker.close();
}

await runAll({
    "the forms in a job": (name) => checkJobs(name, (job) => HANDLER_FORMS[job.data][0](job.transaction, job.id)),

    "the forms in a child process"(name) {
        writeFileSync("forms.mjs", `export default (job) => [${HANDLER_FORMS.map(([form]) => form)}][job.data](job.transaction, job.id);`);
        return checkJobs(name, undefined, { processes: "forms.mjs" });
    },

    async "the forms in a subscriber"(name) {
        await db.xadd(name, "*", "a", 1);
        await check(name, HANDLER_FORMS, (form, key) => new Subscriber(db, name, key).poll(({ transaction }) => form(transaction, key)));
        for (const [at, [form, expected]] of HANDLER_FORMS.entries()) {
            assert.equal(await new Subscriber(db, name, `${name}:${at}`).poll(() => {}), expected instanceof RegExp, String(form));
        }
    },

    "the forms under a lock": (name) => withLock(db, name, async (lock) => {
        await check(name, FORMS, (form, key) => lock.transaction((transaction) => form(transaction, key)));
        assert.deepEqual(await lock.transaction(async (t) => t.hset(`${name}:h`, { a: 1 }).hgetall(`${name}:h`)), [1, { a: "1" }]);
    }),

    async "a transaction refuses commands after its end"(name) {
        const [queue, kept] = [new Queue(db, name), []];
        const worker = queue.worker((job) => (kept.push(job), job.data && job.transaction.incr(`${name}:n`)));
        for (const opensTransaction of [false, true]) await queue.result(await queue.add(opensTransaction));
        await worker.close();
        await db.xadd(`${name}:stream`, "*", "a", 1);
        await new Subscriber(db, `${name}:stream`, "s").poll((batch) => kept.push(batch));
        await withLock(db, `${name}:lock`, (lock) => lock.transaction((transaction) => kept.push({ transaction })));

        for (const { transaction } of kept) assert.throws(() => transaction.incr(`${name}:n`), /has ended/);
        assert.deepEqual([kept.length, await db.get(`${name}:n`)], [4, "1"]);
    },

    async "a child process refuses a transaction after WATCH, and its progress works apart from the job"(name) {
        writeFileSync("watching.mjs", `import { connect } from "quorate";
            const db = await connect("${address}");
            export default async ({ data, id, progress, transaction }) => {
                if (data) await db.watch(id);
                await progress(5);
                transaction.incr(id);
            };`);
        const queue = new Queue(db, name);
        const worker = queue.worker({ processes: "watching.mjs", ...quiet });
        const id = `${name}:n`;
        await assert.rejects((await queue.submit(true, { id, tries: 1 })).result(), /WATCH/);
        const plain = await queue.submit(false, { id, tries: 1 });
        await plain.result();
        assert.deepEqual([await db.get(id), (await plain.info()).progress], ["1", 5]);
        await worker.close();
    },
});
db.disconnect();
console.log("all passed");
