// One side of `bench/jobs.py`: adds jobs, and runs them in a worker with a concurrency of 50. Prints the jobs per second.
import { createRequire } from "node:module";
import { Queue, connect } from "quorate";

const require = createRequire(new URL("../tests/clients/", import.meta.url));
const [side, port, count] = [process.argv[2], Number(process.argv[3]), Number(process.argv[4])];
const [WORKERS, AT_ONCE] = [50, 100];
const connection = { host: "127.0.0.1", port, maxRetriesPerRequest: null };

/** Adds all, so many with each call. @param {(from: number) => Promise<unknown>} add */
async function addAll(add) {
    for (let from = 0; from < count; from += AT_ONCE) await add(from);
}

async function bullmq() {
    const { Queue, Worker } = require("bullmq");
    const queue = new Queue("work", { connection, defaultJobOptions: { removeOnComplete: true } });
    let done = 0;
    const worker = new Worker("work", async () => {}, { connection, concurrency: WORKERS });
    const all = new Promise((resolve) => worker.on("completed", () => ++done === count && resolve(undefined)));
    await addAll((from) => queue.addBulk(Array.from({ length: AT_ONCE }, (_, n) => ({ name: "job", data: { n: from + n } }))));
    await all;
}

async function quorate() {
    const queue = new Queue(await connect(`127.0.0.1:${port}`), "work");
    let done = 0;
    const all = new Promise((resolve) => {
        // Like `removeOnComplete`, it keeps no results. Like BullMQ, it counts a job when the server has confirmed its completion.
        queue.worker(async () => {}, { concurrency: WORKERS, keepResults: false, onCompleted: () => ++done === count && resolve(undefined) });
    });
    await addAll((from) => queue.addMany(Array.from({ length: AT_ONCE }, (_, n) => ({ data: { n: from + n } }))));
    await all;
}

const begun = performance.now();
await (side === "bullmq" ? bullmq : quorate)();
console.log(Math.round((count * 1000) / (performance.now() - begun)));
process.exit();
