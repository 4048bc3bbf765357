// sync_app.py for Node.js.
import { appendFileSync, existsSync, readFileSync } from "node:fs";
import { setTimeout as pause } from "node:timers/promises";
import { PermanentError, Queue, RetryAfter, connect } from "quorate";

const { APP_NODES, APP_PREFIX, APP_DIRECTORY, APP_OPTIONS } = process.env;
const { ca, ...options } = JSON.parse(APP_OPTIONS);

export const db = await connect(APP_NODES.split(" "), ca ? { ...options, tls: { ca: readFileSync(ca) } } : options);
export const work = new Queue(db, `${APP_PREFIX}work`);
export const other = new Queue(db, `${APP_PREFIX}other`);

function record(event, { id, uid, task, attempts, maxAttempts }) {
    appendFileSync(`${APP_DIRECTORY}/${event}`, `${JSON.stringify({ id, uid, task, attempts, max_attempts: maxAttempts, pid: process.pid })}\n`);
}

export async function run(job) {
    const { progress, barrier, transaction = true, result = null, result_size: size } = job.data;
    record("started", job);
    if (progress) await job.progress(progress);
    while (barrier && !existsSync(`${APP_DIRECTORY}/${barrier}`)) {
        if (job.signal.aborted) {
            record("interrupted", job);
            break;
        }
        await pause(50);
    }
    if (transaction) job.transaction.hincrby(`${APP_PREFIX}commits`, job.id, 1);
    return size ? "x".repeat(size) : result;
}

export const count = work.task("count", run);
export const limited = work.task("limited", run, { tries: 2, backoff: 10, timeLimit: 200 });
export const echo = other.task("echo", (job) => job.data);

work.task("forward", async (job) => {
    await run(job);
    echo.addTo(job.transaction, job.id, { id: job.id });
});

work.task("execute", async (job) => {
    const { watch, block = 0, commands = [] } = job.data;
    if (watch) await db.watch(watch);
    await run(job);
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, block * 1000);
    for (const line of commands) job.transaction.call(...line.map((word) => (word === "TOKEN" ? job.token : word)));
});

work.task("pause", async (job) => {
    await run(job);
    await work.pause();
});

work.task("fail", async (job) => {
    await run(job);
    const errors = { permanent: new PermanentError("no such address"), later: new RetryAfter(1800_000, "busy"), exit: "exit" };
    throw errors[job.data.error] ?? new Error("out of paper");
});

work.task("crash", (job) => {
    record("started", job);
    process.kill(process.pid, "SIGKILL");
});

work.task("block", async (job) => {
    // It blocks the event loop only after its call has returned.
    await null;
    record("started", job);
    while (!existsSync(`${APP_DIRECTORY}/${job.data.barrier}`)) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 10);
});

work.task("hang", (job) => {
    record("started", job);
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0);
});
