// A durable subscription: the subscriber stops partway through a stream, resumes, and bills every entry exactly once.
//
//     node feed.mjs [host:port ...]
import { Subscriber, connect } from "quorate";

const db = await connect(process.argv.length > 2 ? process.argv.slice(2) : "127.0.0.1:7001");

/** @param {import("quorate").Batch} batch */
const bill = ({ entries, transaction }) => entries.forEach(({ fields }) => transaction.incrby("billed", fields.price));

await db.del("news", "billed");
for (let n = 1; n <= 30; n++) await db.xadd("news", "*", "price", n);
await new Subscriber(db, "news", "billing", { count: 10 }).poll(bill);
const resumed = new Subscriber(db, "news", "billing", { count: 10 });
while (await resumed.poll(bill));
console.log("billed", await db.get("billed"), "of", (30 * 31) / 2);
db.disconnect();
