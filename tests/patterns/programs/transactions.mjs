// Each form that a user of ioredis may write on the transaction of a job, a subscriber or a lock either works or throws: transactions.mjs ADDRESS.
import assert from "node:assert/strict";
import { Buffer } from "node:buffer";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { format, inspect } from "node:util";
import v8 from "node:v8";
import { Redis } from "ioredis";
import { Call, Queue, Subscriber, connect, withLock } from "quorate";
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
    [(t, k) => t.set(k, t.del(k).set(k, 0).length), 3],
    [(t, k) => t.set(k, t.set(k, 0, "GET").length), /no reply/],
    [(t, k) => t.select(1).set(k, 9).select(0).incr(k), 1],
    [(t, k) => (t.defineCommand("bump", { numberOfKeys: 1, lua: `return redis.call('INCR', KEYS[1]) -- ${k}` }), t.bump(k)), 1],
    [(t, k) => t.incr(k).exec(), /do not execute/],
    [(t, k) => void t.incr(k).exec(() => {}), /do not execute/],
    [(t, k) => t.incr(k).execBuffer(), /do not execute/],
    [(t, k) => t.incr(k).call("EXEC"), /cannot contain EXEC/],
    [(t, k) => t.incr(k).discard().incr(k), /cannot contain DISCARD/],
    [(t, k) => t.multi().incr(k), 1],
    [(t, k) => t.multi([["incr", k]]), /cannot contain MULTI/],
    [(t, k) => t.multi().incr(k).exec(), /do not execute/],
    [(t, k) => t.watch(k).incr(k), /cannot contain WATCH/],
    [(t, k) => t.incr(k).reset(), /cannot contain RESET/],
    [(t, k) => t.incr(k).select(1), /SELECT/],
    [(t, k) => t.set(k, Number(t.get(k)) + 1), /no reply/],
    [(t, k) => t.set(k, t.get(k)), /no reply/],
    [async (t, k) => (await t.lpop(`${k}:list`), t.incr(k)), 1],
    [async (t, k) => void (await Promise.all([t.incr(k), t.incr(k)])), 2],
    [(t, k) => t.set(`${k}:${t.incr(k)}`, 1), /no reply/],
    [(t, k) => t.set(k + t.incr(k), 1), /no reply/],
    [(t, k) => t.set(k, t.incr(k).toString()), /no reply/],
    [(t, k) => t.set(k, JSON.stringify({ id: t.incr(k) })), /no reply/],
    [(t, k) => t.set(k, JSON.stringify(t)), /no reply/],
    [(t, k) => t.hset(`${k}:hash`, { id: t.incr(k) }), /no reply/],
    [(t, k) => t.set(k, t.hgetall(k).name), /no reply/],
    [(t, k) => t.set(k, t.lrange(k, 0, -1).length), /no reply/],
    [(t, k) => t.set(k, JSON.stringify({ ...t.hgetall(k) })), /no reply/],
    [(t, k) => t.incr(k).get(k, () => {}), /no reply/],
    [async (t, k) => t.set(k, (await t.lpop(k)) ?? 0), /no reply/],
    [async (t, k) => t.set(k, (await t.lpop(k, 2)).length), /no reply/],
    [async (t, k) => void ((await t.incr(k).getbit(k, 0)) || t.incr(k)), /no reply/],
    [async (t, k) => void ((await t.incr(k).sort_ro("list", "GET", "*")) || 0), /no reply/],
    [(t, k) => (function* () { yield t.incr(k); })(), /generator/],
];
// Only the transaction of a lock returns the replies to its reads.
const RETURNED_READ = [(t, k) => t.incr(k).get(k), /no reply/];
// It also answers an awaited read that no queued write can change.
const AWAITED_READS = [
    [async (t, k) => (await t.incr(k).call("JSON.SET", `${k}:j`, "$", 1).call("JSON.GET", `${k}:other`, "$")) ?? t.incr(k), 2],
    [async (t, k) => t.set(k, (await t.get(k)) === null ? 1 : 2), 1],
    [async (t, k) => (await t.exists(k)) || t.incr(k), 1],
    [async (t, k) => void (await t.incr(k).get(`${k}:other`)), 1],
    [async (t, k) => t.set(k, Object.keys(await t.hgetall(k)).length), 0],
];
const HANDLER_FORMS = [...FORMS, RETURNED_READ, ...AWAITED_READS.map(([form]) => [form, /no reply/])];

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
        await check(name, [...FORMS, ...AWAITED_READS], (form, key) => lock.transaction((transaction) => form(transaction, key)));
        assert.deepEqual(await lock.transaction(async (t) => t.hset(`${name}:h`, { a: 1 }).hgetall(`${name}:h`)), [1, { a: "1" }]);
        assert.deepEqual(await lock.transaction((t) => Promise.all([t.hlen(`${name}:h`), t.hget(`${name}:h`, "a")])), [1, "1"]);
        assert.deepEqual(await lock.transaction(async (t) => {
            await t.incr(`${name}:n`);
            assert.deepEqual(await t.hgetBuffer(`${name}:h`, "a"), Buffer.from("1"));
            await t.hlen(`${name}:h`);
        }), [1, Buffer.from("1"), 1]);
    }),

    async "a result has null in place of the return value of a write"(name) {
        const handler = ({ id, transaction }) => ({ all: [1, 2].map(() => transaction.incr(id)), transaction });
        writeFileSync("nesting.mjs", `export default ${handler};`);
        for (const [at, options] of [{}, { processes: "nesting.mjs" }].entries()) {
            const queue = new Queue(db, `${name}:${at}`);
            const worker = queue.worker(handler, options);
            const id = await queue.add(null, { id: `${name}:${at}:n`, tries: 1 });
            assert.deepEqual([await queue.result(id), await db.get(id)], [{ all: [null, null], transaction: null }, "2"]);
            await worker.close();
        }
    },

    async "the return value of a command is no data, and does not show the client"(name) {
        const queue = new Queue(db, name);
        const worker = queue.worker(async ({ progress, transaction }) => {
            const id = transaction.incr(`${name}:n`);
            assert.throws(() => queue.addTo(transaction, { id }), /no reply/);
            await assert.rejects(queue.add({ id }), /no reply/);
            await assert.rejects(queue.add(null, { after: [id] }), /no reply/);
            await assert.rejects(progress({ id }), /no reply/);
            assert.throws(() => new Call("GET", id), /no reply/);
            assert.throws(() => format("%s", id), /no reply/);
            assert.throws(() => v8.serialize({ id }), /could not be cloned/);
            assert.doesNotMatch(inspect([id, transaction], { depth: null }), /password/);
            return { value: transaction.get(name) };
        }, quiet);
        await assert.rejects((await queue.submit(null, { tries: 1 })).result(), /cannot be serialized.*GET has no reply/);
        await worker.close();
    },

    async "only an ID names a job"(name) {
        const queue = new Queue(db, name);
        const handle = await queue.submit(null);
        for (const wrong of [handle, await handle.info(), Promise.resolve(handle.uid), [handle.uid, handle.uid], undefined, null]) {
            await assert.rejects(queue.add(null, { after: [wrong] }), /must be a string/);
            await assert.rejects(queue.addMany([{ data: null, after: [wrong] }]), /must be a string/);
            await assert.rejects(queue.addSaga(wrong, [{ data: null }]), /must be a string/);
            if (wrong === null) continue;
            for (const method of ["job", "result", "cancel", "retry"]) await assert.rejects(queue[method](wrong), /must be a string/);
        }
        assert.deepEqual([await queue.job(null), await queue.cancel(null), await queue.retry(null)], [null, 0, 0]);
        for (const option of ["id", "group", "task"]) await assert.rejects(queue.add(null, { [option]: handle }), /must be a string/);

        const ids = [7, Buffer.from("bytes"), { toString: () => "custom" }];
        for (const id of ids) await queue.add(null, { id });
        const dependent = await queue.submit(null, { after: [handle.uid, ...ids] });
        assert.equal((await dependent.info()).inputs.length, 4);
    },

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

    async "the transaction of a lock fails if the connection has broken since WATCH"(name) {
        const [host, port] = address.split(":");
        for (const client of [await connect(address), new Redis({ host, port })]) {
            await withLock(client, `${name}:lock`, async (lock) => {
                await client.watch(name);
                client.disconnect(true);
                await once(client, "ready");
                await assert.rejects(lock.transaction((transaction) => transaction.incr(name)), { name: "AbortError" });
                await client.watch(name);
                assert.deepEqual(await lock.transaction((transaction) => transaction.incr(name).del(name)), [1, 1]);
            });
            client.disconnect();
        }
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
