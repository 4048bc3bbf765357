// A worker whose jobs count themselves: worker.mjs ADDRESS... A job with the data "hang" never ends in its first attempt.
import { setTimeout as pause } from "node:timers/promises";
import { Queue, connect } from "quorate";

/** @param {import("quorate").Job} job */
async function count(job) {
    await job.progress("started");
    await pause(job.data === "hang" && job.attempts === 1 ? 3600_000 : 50);
    job.transaction.hincrby("done", job.id, 1);
}

const db = await connect(process.argv.slice(2));
// Nothing reads the output before the end.
await new Queue(db, "work").worker(count, { concurrency: 4, visibilityTimeout: 1000, onError() {}, onFailed() {} }).closeOnSignal();
db.disconnect();
