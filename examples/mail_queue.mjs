// A job queue of delayed mails. Each job has a result, or becomes a dead-letter job.
//
//     node mail_queue.mjs [host:port ...]
import { PermanentError, Queue, connect } from "quorate";

const db = await connect(process.argv.length > 2 ? process.argv.slice(2) : "127.0.0.1:7001");
/** @type {Queue<string, string>} */
const mail = new Queue(db, "mail");

/** @param {import("quorate").Job<string>} job */
function send(job) {
    if (job.data === "nobody") throw new PermanentError("no such address");
    // Send the mail here, with job.id as the idempotency key. The counter is incremented exactly once.
    job.transaction.hincrby("mails", job.data, 1);
    return `sent ${job.id}`;
}

await db.del("mail", "mails");
for (const to of ["ann", "bob", "nobody"]) await mail.add(to, { id: `hello:${to}`, delay: 200 });
const worker = mail.worker(send, { concurrency: 2, visibilityTimeout: 3000 });
for (const to of ["ann", "bob", "nobody"]) {
    await mail.result(`hello:${to}`).then(
        async (result) => console.log(result, "count", await db.hget("mails", to)),
        (failed) => console.log("dead letter", failed.id, failed.reason),
    );
}
await worker.close();
db.disconnect();
