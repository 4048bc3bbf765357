// A durable subscription: the subscriber stops partway through a stream, resumes, and bills every entry exactly once.
//
//     node feed.mjs [port]
import { Redis } from "ioredis";

const db = new Redis({ port: Number(process.argv[2] ?? 7001) });

/** Bills the unread entries. Stops early after `patience` batches, as if it had crashed. @param {number} patience */
async function bill(patience) {
    for (;;) {
        const news = await db.call("XSUB", "news", "billing", "COUNT", 10);
        if (!news || patience-- === 0) return;
        const [first, last, entries] = news;
        const work = db.multi();
        for (const [, [, price]] of entries) work.incrby("billed", price);
        // The writes and the acknowledgement commit atomically. If the reply is lost, the next XSUB still starts at the right entry.
        await work.call("XGROUP", "ACK", "news", "billing", first, last).exec().catch((error) => console.error(error.message));
    }
}

await db.del("news", "billed");
await db.xgroup("CREATE", "news", "billing", "$", "MKSTREAM");
for (let n = 1; n <= 25; n++) await db.xadd("news", "*", "price", n);
await bill(1);
for (let n = 26; n <= 30; n++) await db.xadd("news", "*", "price", n);
await bill(Infinity);
console.log("billed", await db.get("billed"), "of", (30 * 31) / 2);
db.disconnect();
