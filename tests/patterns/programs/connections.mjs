// Scenarios for the connections of the Node.js package: connections.mjs ADDRESS. The process ends only if no connection is left open.
import assert from "node:assert/strict";
import { setTimeout as pause } from "node:timers/promises";
import { Redis } from "ioredis";
import { Lock, Queue, TimeoutError, cached, connect, withLock } from "quorate";
import { address, gate, runAll, startRelay, until } from "./support.mjs";

const direct = await connect(address);
const times = (length, make) => Array.from({ length }, (_, n) => make(n));
/** A client that sends no PING, and so opens no connection for it. */
const patient = { socketTimeout: 3600_000 };

await runAll({
    async "a blocked event loop is no stalled node"(name) {
        const db = await connect(address, { socketTimeout: 2000 });
        const [id, reply] = [await db.client("ID"), db.incr(name)];
        Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2200);
        assert.deepEqual([await reply, await db.client("ID")], [1, id]);
        db.disconnect();
    },
});

await runAll({
    async "blocking commands outlast the socket timeout"(name) {
        const db = await connect(address, { socketTimeout: 3000 });
        const commands = [
            ["BLPOP", name, 4], ["BLMPOP", 4, 1, name, "LEFT"], ["BZMOVE", name, name, "MIN", 4],
            ["XREAD", "BLOCK", 4000, "STREAMS", name, "$"], ["QPOP", name, 1, "BLOCK", 4000],
        ];
        const clients = commands.map((_, n) => (n === 0 ? db : db.duplicate()));
        assert.deepEqual(await Promise.all(clients.map((client, n) => client.call(...commands[n]))), commands.map(() => null));
        clients.forEach((client) => client.disconnect());
    },

    async "a command that blocks for ever finds a stalled node, and idle connections move with it"(name) {
        const relay = await startRelay();
        const db = await connect([relay.address, address], { socketTimeout: 5000 });
        const [blocked, idle] = [db.duplicate(), db.duplicate()];
        await Promise.all([blocked.ping(), idle.ping()]);
        const moved = [db, idle].map((client) => new Promise((resolve) => client.once("reconnecting", () => resolve(client.options.port))));
        relay.isStalled = true;
        await direct.rpush(name, "a");
        assert.deepEqual(await blocked.blpop(name, 0), [name, "a"]);
        assert.deepEqual(await Promise.all(moved), [direct.options.port, direct.options.port]);
        [db, blocked, idle].forEach((client) => client.disconnect());
    },

    async "a discovered address is used only if it has a known node"(name) {
        const [given, foreign, member] = [await startRelay(), await startRelay(), await startRelay()];
        const lists = (text) => (data) => (data.includes("myself") ? `$${text.length}\r\n${text}\r\n` : data);
        given.editReply = lists(`a ${given.address}@1 myself\nb ${foreign.address}@1 slave\nc ${member.address}@1 slave\n`);
        foreign.editReply = lists(`z ${foreign.address}@1 myself\n`);
        member.editReply = lists(`c ${member.address}@1 myself\n`);
        const db = await connect(given.address);
        given.refuse();
        assert.deepEqual([await db.incr(name), foreign.connections > 0, foreign.count("INCR"), member.count("INCR")], [1, true, 0, 1]);
        db.disconnect();
    },

    async "a URL has a user, a password and a database"(name) {
        await direct.acl("SETUSER", "url", "on", ">p@ss/", "~*", "+@all", "-cluster", "-qwait");
        const db = await connect(`redis://url:p%40ss%2F@${address}/3`);
        assert.match(await db.client("INFO"), / db=3 .* user=url /);
        const queue = new Queue(db, name);
        const worker = queue.worker(() => pause(50, 7));
        assert.equal(await queue.result(await queue.add(null)), 7);
        await worker.close();
        await assert.rejects(connect([`redis://${address}`, `rediss://${address}`]), /must agree/);
        await assert.rejects(connect(`redis://:secret@${address}/x`), (error) => error instanceof TypeError && !error.message.includes("secret"));
        db.disconnect();
    },

    async "the waiters of a lock share a connection, and keep their order and their timeouts"(name) {
        const [relay, order] = [await startRelay(), []];
        const db = await connect(relay.address, patient);
        const lock = await Lock.acquire(direct, name);
        const waiters = times(30, (n) => withLock(db, name, () => order.push(n)));
        await assert.rejects(Lock.acquire(db, name, { timeout: 20 }), TimeoutError);
        await lock.release();
        await Promise.all(waiters);
        assert.deepEqual([order, relay.connections], [times(30, (n) => n), 2]);
        db.disconnect();
    },

    async "more waiters than one QWAIT takes share two connections"(name) {
        const relay = await startRelay();
        const db = await connect(relay.address, patient);
        const queue = new Queue(direct, name);
        const ids = await queue.addMany(times(1100, (data) => ({ data, group: data === 1099 ? "last" : "rest" })));
        const results = ids.map((id) => new Queue(db, name).result(id));
        await db.ping();
        const last = queue.worker((job) => job.data, { group: "last" });
        assert.equal(await results.at(-1), 1099);
        const rest = queue.worker((job) => job.data, { concurrency: 200 });
        assert.deepEqual([await Promise.all(results), relay.connections, relay.count("QINFO")], [times(1100, (n) => n), 3, 2200]);
        await Promise.all([last.close(), rest.close()]);
        const abandoned = new Queue(db, name).result(await queue.add(null));
        await db.ping();
        db.disconnect();
        await assert.rejects(abandoned, /closed/);
    },

    async "a cache fails open on a silent node, and sends it nothing more"(name) {
        const relay = await startRelay();
        const db = await connect(relay.address, patient);
        const get = cached(db, (n) => n, { key: async (n) => `${name}:${n}`, ttl: 3600_000, failOpen: true, onError() {} });
        relay.isStalled = true;
        assert.deepEqual([await get(1), await get(2), relay.count("GET")], [1, 2, 1]);
        relay.isStalled = false;
        db.disconnect(true);
        await until(async () => (await get(3), direct.exists(`${name}:3`)));
        db.disconnect();
    },

    async "one waiter of a cache takes over a failed computation"(name) {
        let calls = 0;
        const get = cached(direct, async () => (++calls === 1 ? Promise.reject(await pause(50, "down")) : calls), { key: () => name, ttl: 3600_000, lease: 3600_000 });
        assert.deepEqual(await Promise.all(times(100, () => get().catch(String))), ["down", ...times(99, () => 2)]);
    },

    async "a plain ioredis client reports no failure for a lost acknowledgement"(name) {
        for (const usesTransaction of [false, true]) {
            const [relay, ended] = [await startRelay(), gate()];
            const db = new Redis(relay.port, "127.0.0.1").on("error", () => {});
            const queue = new Queue(db, `${name}:${usesTransaction}`);
            relay.loseReplyTo = /QCOMPLETE/;
            await queue.add(null);
            const worker = queue.worker((job) => usesTransaction && job.transaction.incr(name), {
                onCompleted: () => ended.open("completed"), onFailed: (_, error) => ended.open(error), onError() {},
            });
            assert.deepEqual([await ended, relay.count("QCOMPLETE"), await worker.close()], ["completed", 2, true]);
            db.disconnect();
        }
        assert.equal(await direct.get(name), "1");
    },

    async "workers close and waits time out while the node is down"(name) {
        const [relay, started, proceed] = [await startRelay(), gate(), gate()];
        const db = await connect(relay.address);
        const queue = new Queue(db, name);
        const id = await queue.add(null);
        const busy = queue.worker(() => (started.open(), proceed), { onError() {} });
        await started;
        const idle = queue.worker(() => {}, { onError() {} });
        relay.refuse();
        proceed.open();
        const ends = [idle.close(), busy.close({ timeout: 10 }), queue.result(id, { timeout: 10 }).catch((error) => error.name)];
        assert.deepEqual(await Promise.all(ends), [true, false, "TimeoutError"]);
        db.disconnect();
    },
});
direct.disconnect();
console.log("all passed");
