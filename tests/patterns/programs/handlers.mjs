// Scenarios for the handlers of the Node.js package: handlers.mjs ADDRESS.
import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import v8 from "node:v8";
import { Queue, RateLimiter, Subscriber, TimeLimitExceeded, cached, connect, withLock } from "quorate";
import { address, gate, runAll, until } from "./support.mjs";

const db = await connect(address);
const quiet = { onFailed() {}, onError() {} };
const never = () => new Promise(() => {});

await runAll({
    async "a transaction keeps scripts and converted arguments, and is no result"(name) {
        db.defineCommand("addTo", { numberOfKeys: 1, lua: "return redis.call('HINCRBY', KEYS[1], 'n', ARGV[1])" });
        const queue = new Queue(db, name);
        const worker = queue.worker((job) => job.transaction.hset(`${name}:h`, { n: 1 }).addTo(`${name}:h`, 2));
        for (const delay of [-5, 0.5]) assert.equal(await queue.result(await queue.add(null, { delay })), null);
        assert.equal(await db.hget(`${name}:h`, "n"), "3");
        await worker.close();
    },

    async "any thrown value fails the attempt, and a trace keeps its frames and causes"(name) {
        const queue = new Queue(db, name);
        const thrown = [undefined, Object.create(null), new Error("x".repeat(50_000), { cause: new RangeError("inner") })];
        const worker = queue.worker((job) => Promise.reject(thrown[job.data]), quiet);
        const ids = await queue.addMany(thrown.map((_, data) => ({ data, tries: 1 })));
        for (const id of ids) await assert.rejects(queue.result(id), { name: "JobFailed" });
        assert.match((await queue.job(ids[2])).trace, /handlers\.mjs[^]*Caused by: RangeError: inner/);
        assert.throws(() => queue.worker(async function* () {}), /generator/);
        await worker.close();
    },

    async "a handler that ignores its signal loses its slot at the time limit, and its job at close"(name) {
        const [queue, limited, started] = [new Queue(db, name), gate(), gate()];
        await queue.task("hang", (job) => (limited.open(job), never()), { timeLimit: 10, tries: 1 }).add(null);
        const second = await queue.submit(null, { tries: 1 });
        const worker = queue.worker(() => (started.open(), never()), quiet);
        await started;
        assert.ok((await limited).signal.reason instanceof TimeLimitExceeded);
        assert.equal(await worker.close({ timeout: 0 }), false);
        const { state, attempts } = await second.info();
        assert.deepEqual([state, attempts], ["waiting", 0]);
    },

    async "jobs that were claimed ahead keep their order"(name) {
        const [queue, order] = [new Queue(db, name), []];
        const ids = await queue.addMany(Array.from({ length: 30 }, (_, data) => ({ data })));
        const worker = queue.worker(async (job) => {
            order.push(job.id);
            if (job.data === 7) await until(async () => (await queue.counts()).waiting === 22);
        });
        await until(() => order.length === 30);
        assert.deepEqual(order, ids);
        await worker.close();
    },

    async "a child process runs a default export, and a module that fails to load uses no attempt"(name) {
        const [queue, reported] = [new Queue(db, name, { serializer: v8 }), gate()];
        writeFileSync("child_handler.mjs", 'throw new Error("broken");');
        const [crash, sum] = [await queue.submit(0n, { tries: 1 }), await queue.submit(2n, { tries: 1 })];
        const worker = queue.worker({ processes: "child_handler.mjs", onError: reported.open, onFailed() {} });
        assert.match((await reported).message, /cannot load .*broken/);
        writeFileSync("child_handler.mjs", `export default async (job) => {
            if (job.data === 0n) await new Promise(() => setTimeout(() => { throw new Error("uncaught"); }));
            await job.progress(5n);
            job.transaction.set(job.queue + ":bytes", Buffer.from([255]));
            return job.data + 1n;
        };`);
        await assert.rejects(crash.result(), { reason: "uncaught" });
        assert.deepEqual([await sum.result(), (await sum.info()).progress, [...(await db.getBuffer(`${name}:bytes`))]], [3n, 5n, [255]]);
        await worker.close();
    },

    async "a subscriber keeps its position while a queue is full"(name) {
        const [queue, subscriber] = [new Queue(db, `${name}:queue`), new Subscriber(db, name, "s")];
        const forward = ({ transaction }) => queue.addTo(transaction, null);
        await queue.configure({ maxLength: 0 });
        await db.xadd(name, "*", "a", 1);
        await assert.rejects(subscriber.poll(forward), /OVERLOADED/);
        await queue.configure({ maxLength: 5 });
        assert.deepEqual([await subscriber.poll(forward), await subscriber.poll(forward), (await queue.counts()).waiting], [true, false, 1]);
    },

    async "a subscriber with a plain client reads again if its transaction is refused after WATCH"(name) {
        const plain = db.duplicate();
        const [queue, subscriber] = [new Queue(db, `${name}:queue`), new Subscriber(plain, name, "s")];
        await queue.configure({ maxLength: 0 });
        await db.xadd(name, "*", "a", 1);
        let calls = 0;
        await subscriber.run(async ({ transaction }) => {
            await plain.watch(`${name}:key`);
            queue.addTo(transaction, null);
            if (++calls < 2) return;
            await queue.configure({ maxLength: 5 });
            subscriber.stop();
        });
        assert.equal((await queue.counts()).waiting, 1);
        plain.disconnect();
    },

    async "jobs and cached values can be read with automatic pipelining"(name) {
        const pipelining = await connect(address, { enableAutoPipelining: true });
        const queue = new Queue(pipelining, name);
        assert.equal((await queue.job(await queue.add(7))).data, 7);
        assert.equal((await queue.jobs("waiting").next()).value.data, 7);
        assert.equal(await cached(pipelining, () => 8, { key: () => `${name}:key`, ttl: 1000 })(), 8);
        pipelining.disconnect();
    },

    async "unknown options get one warning each"(name) {
        const [owners, limiter] = [[], 1];
        process.on("warning", ({ message }) => owners.push(message.replace(" ignores the unknown option limiter", "")));
        (await connect(address, { limiter, commandTimeout: 60_000 })).disconnect();
        for (let n = 0; n < 2; n++) await new Queue(db, name, { limiter }).worker(never, { limiter }).close();
        cached(db, never, { key: String, ttl: 1000, limiter });
        new RateLimiter(db, name, { limit: 1, period: 1000, limiter });
        new Subscriber(db, name, "s", { limiter });
        await withLock(db, `${name}:lock`, () => {}, { limiter });
        assert.deepEqual(owners, ["connect", "Queue", "Worker", "cached", "RateLimiter", "Subscriber", "Lock"]);
    },
});
db.disconnect();
console.log("all passed");
