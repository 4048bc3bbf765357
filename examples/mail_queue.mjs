// A job queue of delayed mails. A job that fails is retried, and becomes a dead-letter job after its last attempt.
//
//     node mail_queue.mjs [port]
import { Redis } from "ioredis";

const db = new Redis({ port: Number(process.argv[2] ?? 7001) });
const sent = new Map();

/** @param {string} to @param {string} id */
async function send(to, id) {
    if (to === "nobody") throw new Error("no such address");
    // The mail service deduplicates by job ID, because a worker can crash between sending and QACK.
    sent.set(id, to);
}

async function left() {
    const [, waiting, , delayed, , taken] = await db.call("QINFO", "mail");
    return waiting + delayed + taken;
}

async function work() {
    const own = db.duplicate(); // a blocking command needs its own connection
    while (await left()) {
        for (const [token, id, to] of (await own.call("QPOP", "mail", 10_000, "BLOCK", 1000)) ?? []) {
            const end = db.multi();
            try {
                await send(to, id);
                end.hincrby("mails", to, 1).call("QACK", "mail", token);
            } catch (error) {
                end.call("RELEASE", "mail", token, "REASON", error.message);
            }
            // An error is safe to ignore: if the job is not complete, it is redelivered after its visibility timeout.
            await end.exec().catch((error) => console.error(id, error.message));
        }
    }
    own.disconnect();
}

await db.del("mail");
await db.call("QSET", "mail", "TRIES", 2, "BACKOFF", 100);
for (const to of ["ann", "bob", "nobody"]) await db.call("QADD", "mail", to, "ID", `hello:${to}`, "DELAY", 200);
// A job with this ID is already waiting, so this adds nothing.
await db.call("QADD", "mail", "ann", "ID", "hello:ann", "DELAY", 200);
await Promise.all([work(), work()]);
for (const id of [...sent.keys()].sort()) console.log("sent", id);
const [, dead] = await db.call("QINFO", "mail", "LIST", "dead", 0);
for (const job of dead) console.log("given up", job[1], job[7]);
db.disconnect();
