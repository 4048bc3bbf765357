// Scenarios for the Node.js package: scenarios.mjs ADDRESS. They use different keys, and run concurrently.
import assert from "node:assert/strict";
import { Buffer } from "node:buffer";
import { setTimeout as pause } from "node:timers/promises";
import v8 from "node:v8";
import * as quorate from "quorate";

const { Call, Lock, Queue, RateLimiter, Subscriber, cached, connect, withLock } = quorate;
// Nothing listens on the first address.
const db = await connect(["127.0.0.1:1", process.argv[2]]);
const quiet = { onFailed() {} };

async function until(condition) {
    while (!(await condition())) await pause(10);
}

function gate() {
    let open;
    return Object.assign(new Promise((resolve) => (open = resolve)), { open });
}

const scenarios = {
    async "results, progress and dependencies"(name) {
        const [queue, proceed] = [new Queue(db, name, { serializer: v8 }), gate()];
        const jobs = [{ data: 1n, id: "a" }, { data: 2n, id: "b" }, { data: 0n, id: "sum", after: ["a", "b"] }, { data: 3n, id: "a" }];
        assert.deepEqual(await queue.addMany(jobs), ["a", "b", "sum", null]);
        const worker = queue.worker(async (job) => {
            if (job.id === "sum") return (await queue.job("a")).result + (await queue.job("b")).result;
            await job.progress({ percent: 50 });
            await proceed;
            return job.data * 10n;
        }, { concurrency: 3 });
        await until(async () => (await queue.job("a")).progress?.percent === 50);
        await assert.rejects(queue.result("sum", { timeout: 1 }), quorate.TimeoutError);
        proceed.open();
        assert.equal(await queue.result("sum"), 30n);
        await assert.rejects(queue.result("other"), quorate.JobNotFound);
        assert.equal(await worker.close(), true);
    },

    async "failed attempts leave no writes"(name) {
        const queue = new Queue(db, name);
        await queue.configure({ tries: 3, backoff: 3600_000 });
        await db.call("QADD", name, "not json", "ID", "garbled");
        await queue.addMany(["flaky", "always", "cyclic"].map((id) => ({ data: id, id })));
        const worker = queue.worker((job) => {
            job.transaction.hincrby(`${name}:done`, job.id, 1);
            if (job.data === "cyclic") return 1n;
            if (job.data === "always" || job.attempts < 2) throw new quorate.RetryAfter(0, "busy");
        }, quiet);
        assert.equal(await queue.result("flaky"), null);
        for (const [id, reason] of [["always", /^busy$/], ["garbled", /deserialized/], ["cyclic", /serialized/]]) {
            await assert.rejects(queue.result(id), { name: "JobFailed", reason });
        }
        await worker.close();
        const dead = [];
        for await (const job of queue.jobs("dead")) dead.push([job.id, job.attempts]);
        assert.deepEqual(dead, [["garbled", 1], ["always", 3], ["cyclic", 1]]);
        assert.deepEqual(await db.hgetall(`${name}:done`), { flaky: "1" });
        assert.deepEqual([await queue.retry("*"), await queue.cancel("*")], [3, 3]);
    },

    async "concurrency is respected, and a job sees the writes of the previous one"(name) {
        const queue = new Queue(db, name);
        let [running, most, done] = [0, 0, 0];
        await queue.addMany(Array.from({ length: 60 }, () => ({ data: null })));
        const wide = queue.worker(async () => {
            most = Math.max(most, ++running);
            await pause(1);
            running--;
        }, { concurrency: 3, keepResults: false, onCompleted: () => done++ });
        await until(() => done === 60);
        await wide.close();
        assert.deepEqual([most, (await queue.counts()).results], [3, 0]);
        const other = await connect(process.argv[2]);
        const ids = await queue.addMany(Array.from({ length: 10 }, () => ({ data: null })));
        const serial = queue.worker(async (job) => void job.transaction.set(`${name}:n`, Number(await other.get(`${name}:n`)) + 1));
        for (const id of ids) await queue.result(id);
        await serial.close();
        other.disconnect();
        assert.equal(await db.get(`${name}:n`), "10");
    },

    async "jobs that end together are completed together, or singly if the user may not do that"(name) {
        await db.call("ACL", "SETUSER", "single", "on", "nopass", "~*", "+@all", "-qmack", "-qmcomplete");
        for (const [username, keepResults] of [["default", true], ["default", false], ["single", true]]) {
            const own = await connect(process.argv[2], { username, password: "any" });
            const [queue, proceed, ends] = [new Queue(own, `${name}:${username}:${keepResults}`), gate(), {}];
            await queue.addMany(["a", "stale", "b"].map((id) => ({ data: id, id })));
            const worker = queue.worker(async (job) => {
                if (job.id === "stale") proceed.open(await db.call("RELEASE", queue.name, job.token, "FATAL"));
                await proceed;
                return job.id;
            }, { concurrency: 3, keepResults, onCompleted: (job) => (ends[job.id] = "done"), onFailed: (job, error) => (ends[job.id] = error.message.slice(0, 7)) });
            await until(() => Object.keys(ends).length === 3);
            await worker.close();
            assert.deepEqual([ends, (await queue.job("b"))?.result], [{ a: "done", stale: "NOCLAIM", b: "done" }, keepResults ? "b" : undefined]);
            own.disconnect();
        }
        assert.match(await db.info("commandstats"), /qmack:calls=[1-9][^]*qmcomplete:calls=[1-9]/);
    },

    async "a slow job returns the jobs that were claimed ahead"(name) {
        const [queue, proceed, started] = [new Queue(db, name), gate(), gate()];
        await queue.addMany(Array.from({ length: 20 }, (_, data) => ({ data })));
        const worker = queue.worker((job) => (job.data === 7 ? (started.open(), proceed) : undefined));
        await started;
        await until(async () => (await queue.counts()).waiting === 12);
        const closed = worker.close();
        proceed.open();
        assert.equal(await closed, true);
        assert.deepEqual([(await queue.job("8")).state, (await queue.job("9")).attempts], ["done", 0]);
    },

    async "a lost claim aborts the signal and commits nothing"(name) {
        const [queue, ended] = [new Queue(db, name), gate()];
        await queue.add(null);
        const worker = queue.worker(async (job) => {
            job.transaction.set(`${name}:written`, 1);
            await db.del(name);
            await until(() => job.signal.aborted);
            ended.open();
        }, { visibilityTimeout: 90 });
        await ended;
        await worker.close();
        assert.equal(await db.exists(`${name}:written`), 0);
    },

    async "a job that is interrupted by close returns to the queue"(name) {
        const [queue, started] = [new Queue(db, name), gate()];
        const id = await queue.add(null);
        const worker = queue.worker((job) => (started.open(), pause(3600_000, null, { signal: job.signal })), quiet);
        await started;
        assert.equal(await worker.close({ timeout: 0 }), false);
        await until(async () => (await queue.job(id)).state === "waiting");
        assert.equal((await queue.job(id)).attempts, 0);
    },

    async "settings, schedules and calls"(name) {
        const queue = new Queue(db, name);
        const value = Buffer.from([0, 255, 32, 34, 39, 92, 10]);
        await queue.add(new Call("MSET", `{${name}}:a`, value, `{${name}}:b`, ""));
        await until(() => db.exists(`{${name}}:a`));
        assert.deepEqual(await db.mgetBuffer(`{${name}}:a`, `{${name}}:b`), [value, Buffer.alloc(0)]);
        await queue.add(null, { id: "noon", cron: "0 12 1 1 *", timezone: "Asia/Tokyo" });
        assert.equal((await queue.job("noon")).due.getUTCHours(), 3);
        await queue.configure({ rate: { count: 1, period: 366 * 86_400_000 } });
        await queue.add(null);
        await db.call("QPOP", name, 1000);
        assert.ok((await queue.counts())["throttled-ms"] > 0);
        await queue.configure({ rate: null });
        assert.equal((await queue.counts())["throttled-ms"], 0);
        await assert.rejects(queue.add(null, { dealy: 5 }), TypeError);
    },

    async "a lock excludes, renews itself and fences"(name) {
        const tokens = [];
        const increment = async (lock) => {
            tokens.push(lock.token);
            const value = Number(await db.get(`${name}:n`));
            await lock.transaction((transaction) => transaction.set(`${name}:n`, value + 1));
        };
        await Promise.all([1, 2, 3, 4].map(() => withLock(db, name, increment)));
        assert.deepEqual([await db.get(`${name}:n`), new Set(tokens).size, tokens], ["4", 4, tokens.toSorted()]);
        const lock = await Lock.acquire(db, name, { ttl: 6000 });
        await assert.rejects(Lock.acquire(db, name, { timeout: 20 }), quorate.TimeoutError);
        const end = await db.pexpiretime(name);
        await until(async () => (await db.pexpiretime(name)) > end);
        await db.del(name);
        await until(() => lock.signal.aborted);
        await assert.rejects(lock.transaction((transaction) => transaction.incr(`${name}:n`)), quorate.LockLost);
        await assert.rejects(lock.release(), quorate.LockLost);
        assert.equal(await db.get(`${name}:n`), "4");
    },

    async "a cache stores no invalidated value, and survives failures"(name) {
        let load = () => Promise.reject(new Error("down"));
        const errors = [];
        const get = cached(db, () => load(), { key: () => name, ttl: 3600_000, lease: 3600_000, stale: 600_000, onError: (error) => errors.push(error) });
        await assert.rejects(get(), /down/);
        load = async () => (await get.invalidate(), "outdated");
        assert.deepEqual([await get(), await db.exists(name)], ["outdated", 0]);
        load = () => null;
        assert.equal(await get(), null);
        load = () => Promise.reject(new Error("down"));
        assert.deepEqual([await get(), errors.length], [null, 0]);
        await db.pexpire(name, 500_000);
        assert.deepEqual([await get(), errors.length], [null, 1]);
        load = () => "fresh";
        assert.equal(await get(), "fresh");
    },

    async "a rate limiter"(name) {
        const slow = new RateLimiter(db, name, { limit: 2, period: 3600_000 });
        const decisions = [await slow.hit("a"), await slow.hit("a"), await slow.hit("a"), await slow.hit("b")];
        assert.deepEqual(decisions.map(({ allowed, remaining }) => [allowed, remaining]), [[true, 1], [true, 0], [false, 0], [true, 1]]);
        await assert.rejects(slow.wait("a", { timeout: 10 }), quorate.TimeoutError);
        const [fast, started] = [new RateLimiter(db, name, { limit: 20, period: 1000, burst: 1 }), performance.now()];
        for (let n = 0; n < 5; n++) await fast.wait();
        assert.ok(performance.now() - started > 150);
    },

    async "a subscriber commits once and reports gaps"(name) {
        const [first, second] = [0, 1].map(() => new Subscriber(db, name, "billing", { match: ["kind", "order"] }));
        const bill = ({ entries, transaction }) => entries.forEach(({ fields }) => transaction.incrby(`${name}:sum`, fields.price));
        for (const kind of ["order", "other"]) await db.xadd(name, "*", "kind", kind, "price", 5);
        await assert.rejects(first.poll((batch) => (bill(batch), Promise.reject(new Error("crash")))), /crash/);
        await first.poll(async (batch) => (bill(batch), await second.poll(bill)));
        assert.deepEqual([await db.get(`${name}:sum`), await first.poll(bill)], ["5", false]);
        await db.xadd(name, "MAXLEN", 0, "*", "kind", "order", "price", 100);
        await assert.rejects(first.run(bill), quorate.EntriesLost);
        await first.seek("$");
        const running = first.run((batch) => (bill(batch), first.stop()));
        await db.xadd(name, "*", "kind", "order", "price", 2);
        await running;
        assert.equal(await db.get(`${name}:sum`), "7");
    },
};

await Promise.all(Object.entries(scenarios).map(([name, run]) => run(name).then(() => console.log(name))));
db.disconnect();
console.log("all passed");
