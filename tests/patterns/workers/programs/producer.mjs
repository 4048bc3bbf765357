// producer.py for Node.js. Requests and replies have the names and the units of Python.
import { createInterface } from "node:readline";
import { JobInfo, Queue, cached } from "quorate";
import * as app from "./node_app.mjs";

const DURATIONS = new Set(["backoff", "delay", "timeout", "visibility_timeout"]);

const camelCase = (name) => name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
const convert = ([name, value]) => [camelCase(name), DURATIONS.has(name) ? value * 1000 : value];

const producer = {
    addMany: (jobs) => app.work.addMany(jobs),
    results: (ids) => Promise.all(ids.map((id) => app.work.result(id))),
    cached: (value, options) => cached(app.db, () => value, { key: () => `${process.env.APP_PREFIX}page`, ttl: 600_000, ...options })(),
    startWorker: (options) => void app.work.worker(options),
    startWorkerWithoutTasks: (options) => void new Queue(app.db, app.work.name).worker(app.run, options),
};
const targets = { ...app, producer };

function encode(value) {
    if (value instanceof JobInfo) {
        const { id, uid, task, state, reason, trace, attempts, maxAttempts, inputs, due } = value;
        return { id, uid, task, state, reason, trace, attempts, max_attempts: maxAttempts, inputs, due: due / 1000 };
    }
    if (!value?.uid) return value ?? null;
    targets[value.uid] = value;
    return value.uid;
}

for await (const line of createInterface({ input: process.stdin })) {
    const [target, method, args, options] = JSON.parse(line);
    if (Object.keys(options).length > 0) args.push(Object.fromEntries(Object.entries(options).map(convert)));
    try {
        console.log(JSON.stringify({ value: encode(await targets[target][camelCase(method)](...args)) }));
    } catch (error) {
        console.log(JSON.stringify({ error: `${error.name}: ${error.message}` }));
    }
}
process.exit();
