// Scenarios for clients/javascript/quorate.mjs. tests/patterns/test_wrappers.py copies both files to one directory and runs
// `node wrapper.mjs PORT plain|auto-pipelining` against a node that has the users ann and bob.
import assert from "node:assert/strict";
import { once } from "node:events";
import net from "node:net";
import { Redis } from "ioredis";
import { Quorate } from "./quorate.mjs";

const [host, port, enableAutoPipelining] = ["127.0.0.1", Number(process.argv[2]), process.argv[3] === "auto-pipelining"];
const admin = new Redis({ host, port });
const upTo = (count) => Array.from({ length: count }, (_, at) => at + 1);
const values = (replies) => replies.map(([error, value]) => error ?? value);

/** A TCP relay in front of the node. It records the requests, and breaks the connection in front of each reply in `losing`, in turn. */
class Relay {
    requests = "";
    losing = [];
    onLoss = async () => {};
    /** Keeps the next request in `stalled`, and breaks its connection. */
    stalls = false;
    server = net.createServer((client) => {
        const node = net.connect(port, host);
        let isBroken = false;
        client.on("data", async (data) => {
            if (this.stalls) {
                [this.stalls, this.stalled] = [false, data];
                return void client.destroy();
            }
            if (this.beforeGetKeys && data.includes("GETKEYS")) await this.beforeGetKeys();
            this.requests += data.toString("latin1");
            node.write(data);
        });
        node.on("data", (data) => {
            if (isBroken) return;
            const at = this.losing.length > 0 ? data.indexOf(this.losing[0]) : -1;
            if (at < 0) return void client.write(data);
            this.losing.shift();
            isBroken = true;
            this.onLoss().then(() => client.end(data.subarray(0, at)));
        });
        client.on("error", () => {}).on("close", () => node.destroy());
        node.on("error", () => {});
    });

    get sessions() {
        return [...new Set([...this.requests.matchAll(/once\r\n\$\d+\r\n(\d+)\r\n/gi)].map((match) => match[1]))];
    }

    async deliverStalled() {
        await once(net.connect(port, host).end(this.stalled).resume(), "close");
    }

    /** Makes the newest session forget all numbers that its client will use. */
    overrun() {
        return admin.call("ONCE", this.sessions.at(-1), 1e9, "DEL", "{t}nothing");
    }
}

async function scenario(name, run, options = {}) {
    console.log(name);
    await admin.flushall();
    const relay = new Relay();
    await once(relay.server.listen(0, host), "listening");
    const db = await Quorate.open({ host, port: relay.server.address().port, enableAutoPipelining, retryStrategy: () => 1, ...options });
    db.on("error", () => {});
    await run(db, relay);
    assert.deepEqual(relay.losing, [], "all replies were lost as planned");
    db.disconnect();
    relay.server.close();
}

await scenario("more commands in flight than a session remembers", async (db, relay) => {
    relay.losing.push(":1\r\n", ":300\r\n", ":900\r\n");
    const replies = await Promise.all([...upTo(1000).map(() => db.incr("hits")), db.get("hits")]);
    assert.deepEqual(replies, [...upTo(1000), "1000"]);
    assert.equal(relay.sessions.length, 1);
});

await scenario("a long pipeline with scripts and a transaction", async (db, relay) => {
    db.defineCommand("count", { numberOfKeys: 1, lua: "return redis.call('INCR', KEYS[1])" });
    const pipeline = db.pipeline();
    for (const n of upTo(600)) pipeline[n % 2 ? "count" : "incr"]("hits");
    relay.losing.push(":1\r\n", ":400\r\n", "*2\r\n:601\r\n");
    const replies = await pipeline.multi().incr("hits").exec().hset("user", { name: "ann" }).hgetall("user").exec();
    assert.deepEqual(values(replies), [...upTo(600), "OK", "QUEUED", [601], 1, { name: "ann" }]);
});

await scenario("a refused retry has an unknown outcome", async (db, relay) => {
    relay.onLoss = () => admin.config("SET", "min-replicas-to-write", 1);
    for (const increment of [() => db.incrby("hits", 7), () => db.multi().incrby("hits", 7).exec()]) {
        await db.set("hits", 70000);
        relay.losing.push(":70007\r\n");
        await assert.rejects(increment(), /UNKNOWN an earlier attempt may have been applied/);
        await assert.rejects(increment(), /NOREPLICAS|EXECABORT/);
        await admin.config("SET", "min-replicas-to-write", 0);
        assert.equal(await db.get("hits"), "70007");
    }
});

await scenario("transactions", async (db, relay) => {
    relay.losing.push("+OK\r\n", "+QUEUED\r\n", "*4\r\n:1\r\n");
    assert.deepEqual(values(await db.multi().incr("hits").publish("news", "a").get("hits").exec()), [1, 0, "1"]);
    assert.deepEqual(values(await db.multi().incr("hits").config("GET", "no-such").exec())[0], 2);
    await assert.rejects(db.multi().incr("hits").call("INCR").exec(), /EXECABORT/);
    await db.multi({ pipeline: false });
    assert.equal(await db.incr("hits"), "QUEUED");
    assert.deepEqual(await db.call("EXEC"), [3]);
    // A new connection watches nothing, so this transaction must not be sent again.
    await db.watch("hits");
    await admin.incr("hits");
    relay.losing.push("+OK\r\n");
    await assert.rejects(db.multi().incr("hits").exec(), /aborted/);
    assert.equal(await db.get("hits"), "4");
});

await scenario("the connection breaks between WATCH and the transaction", async (db, relay) => {
    const increments = [
        () => db.multi().incr("hits").exec(),
        () => db.pipeline().multi().incr("hits").exec().exec().then((replies) => replies.at(-1)[0] && Promise.reject(replies.at(-1)[0])),
        () => db.multi({ pipeline: false }).then(() => db.incr("hits")).then(() => db.call("EXEC")),
    ];
    for (const increment of increments) {
        await db.set("hits", 70000);
        await db.watch("hits");
        relay.losing.push("70000");
        await db.get("hits");
        await db.watch("other");
        await assert.rejects(increment(), { name: "AbortError" });
        assert.equal(await db.get("hits"), "70000");

        await db.watch("hits");
        await increment();
        assert.equal(await db.get("hits"), "70001");
    }
    // A WATCH whose reply was lost is sent again, and protects the transaction.
    relay.losing.push("+OK\r\n");
    await db.watch("hits");
    assert.deepEqual(values(await db.multi().incr("hits").exec()), [70002]);
});

await scenario("a stalled node delivers a request after its retry has got a reply", async (db, relay) => {
    const debit = "if redis.call('GET', KEYS[1]) ~= '100' then return redis.error_reply('ERR no funds') end return redis.call('DECRBY', KEYS[1], 50)";
    const requests = [
        [() => db.blpop("work", 0.01), null],
        [() => db.eval(debit, 1, "balance"), "ERR no funds"],
        [() => db.rename("work", "other"), "ERR no such key"],
        [() => db.multi().call("ATOMIC").rename("work", "other").exec(), "EXECABORT"],
        [() => db.eval(debit.replaceAll("KEYS[1]", "'balance'"), 0), "ERR no funds"],
    ];
    for (const [send, expected] of requests) {
        await admin.del("work", "balance");
        relay.stalls = true;
        const outcome = await send().catch((error) => error.message.slice(0, expected?.length));
        assert.equal(outcome, expected);
        await admin.multi().rpush("work", "a").set("balance", 100).exec();
        await relay.deliverStalled();
        assert.deepEqual([await db.llen("work"), await db.get("balance")], [1, "100"]);
    }

    // All keys together select the region that records the number.
    relay.stalls = true;
    await assert.rejects(db.multi().call("ATOMIC").rename("{t}b", "{t}a").get("{t}c").exec());
    assert.deepEqual(relay.requests.split("EXISTS\r\n").at(-1).match(/\{t\}./g), ["{t}b", "{t}a", "{t}c"]);

    // The first attempt wins after the retry has failed, so the caller gets its reply.
    await admin.del("balance");
    relay.stalls = true;
    relay.beforeGetKeys = () => admin.set("balance", 100).then(() => relay.deliverStalled());
    assert.deepEqual([await db.eval(debit, 1, "balance"), await db.get("balance")], [50, "50"]);
});

await scenario("a forgotten session", async (db, relay) => {
    await db.set("{t}hits", 0);
    await relay.overrun();
    const replies = await Promise.all(upTo(400).flatMap(() => [db.incr("{t}hits"), db.get("{t}hits")]));
    assert.deepEqual(replies, upTo(400).flatMap((n) => [n, String(n)]));
    await relay.overrun();
    assert.deepEqual(values(await db.multi().incr("{t}hits").exec()), [401]);
    // The client cannot know what became of an attempt whose reply was lost.
    await relay.overrun();
    relay.losing.push("-FORGOTTEN");
    await assert.rejects(db.incr("{t}hits"), /FORGOTTEN/);
    assert.equal(await db.incr("{t}hits"), 402);
    assert.equal(relay.sessions.length, 4);
    for (const error of ["FORGOTTEN password", "NOPERM the session of this user has expired"]) {
        await assert.rejects(db.eval("redis.call('INCR', KEYS[1]) return redis.error_reply(ARGV[1])", 1, "runs", error));
    }
    assert.equal(await db.get("runs"), "2");
});

await scenario("writes stay in their database", async (db, relay) => {
    await db.set("{t}hits", 0);
    await relay.overrun();
    relay.losing.push(":280\r\n", ":1100\r\n");
    const pipeline = db.pipeline();
    upTo(300).forEach(() => pipeline.incr("{t}hits"));
    pipeline.select(2).set("{t}hits", 1000);
    upTo(300).forEach(() => pipeline.incr("{t}hits"));
    const replies = await pipeline.select(1).get("{t}hits").exec();
    assert.deepEqual(values(replies).slice(-3), [1300, "OK", "300"]);
}, { db: 1 });

await scenario("a client changes its user", async (db, relay) => {
    assert.equal(await db.incr("{t}hits"), 1);
    await db.auth("ann", "secret");
    assert.equal(await db.incr("{t}hits"), 2);
    for (const n of upTo(3)) await assert.rejects(db.incrby("foreign", n), /NOPERM/);
    assert.equal(relay.sessions.length, 2, "a missing permission begins no session");
    // A new connection has the default user again.
    db.disconnect(true);
    await once(db, "ready");
    assert.equal(await db.incr("{t}hits"), 3);
});

await scenario("commands that a node answers itself are not numbered", async (db, relay) => {
    await db.acl("SETUSER", "cy", "on", ">other");
    await db.config("SET", "slowlog-max-len", 128);
    await db.client("SETNAME", "name");
    assert.equal(await db.migrate(host, port, "missing", 1, 1000), "NOKEY");
    await db.multi().acl("DELUSER", "cy").set("key", 1).exec();
    await db.subscribe("news");
    assert.deepEqual(relay.sessions, []);
});

await scenario("QUIT waits for the commands before it", async (db) => {
    const pipeline = db.pipeline();
    upTo(600).forEach(() => pipeline.incr("hits"));
    const [replies] = await Promise.all([pipeline.exec(), db.quit()]);
    assert.deepEqual(values(replies), upTo(600));
});

await scenario("waiting commands fail when ioredis gives up", async (db, relay) => {
    relay.losing.push(":1\r\n");
    // The node may execute these after the FLUSHALL of the next scenario, so they have a key of their own.
    const outcomes = await Promise.allSettled(upTo(600).map(() => db.incr("abandoned")));
    assert.deepEqual([...new Set(outcomes.map(({ reason }) => reason?.message))], ["Connection is closed."]);
}, { retryStrategy: null });

await scenario("commands that ioredis drops hold nothing up", async (db, relay) => {
    relay.losing.push(":1\r\n");
    const pipeline = db.pipeline();
    upTo(256).forEach(() => pipeline.incr("dropped"));
    pipeline.exec();
    assert.equal(await db.incr("hits"), 1);
}, { autoResendUnfulfilledCommands: false });

admin.disconnect();
console.log("all passed");
