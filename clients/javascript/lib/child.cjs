// The program of a worker's child process. The parent holds the claims, and sends all their commands. Not part of the public interface.
"use strict";
const v8 = require("node:v8");
const { Worker: Thread } = require("node:worker_threads");
const { Redis } = require("ioredis");
const { Claim } = require("./claim.cjs");
const { IS_CHILD, handlerFor, loadModule } = require("./definitions.cjs");
const { discoveries } = require("./nodes.cjs");
const { checkHandler } = require("./options.cjs");
const { describeFailure, encodeResult, restoreFailure } = require("./outcomes.cjs");
const { json } = require("./serializers.cjs");
const { currentWatch, trackWatch } = require("./watch.cjs");

/** @type {Map<number, (failure?: import("./outcomes.cjs").Failure) => void>} */
const progressReplies = new Map();
let progressCount = 0;
/** @type {(message: { delivery: import("./claim.cjs").Delivery, data: unknown }) => Promise<object>} */
let run;
/** @type {Set<Redis>} The open clients of the application. */
const clients = new Set();

/** @param {Redis} db */
function observe(db) {
    if (clients.has(db)) return;
    trackWatch(db);
    clients.add(db.once("end", () => clients.delete(db)));
}

/** The parent commits the transaction on a connection that has no WATCH. @param {number} started The time at which the handler was called. */
function refuseWatch(started) {
    const watching = [...clients].filter((db) => (currentWatch(db)?.last ?? -Infinity) >= started);
    for (const db of watching) db.unwatch().catch(() => {});
    if (watching.length > 0) throw new TypeError("the transaction of a job cannot use WATCH in a child process");
}

/** @param {"done" | "failed" | "crashed" | "progress"} type @param {object} fields */
const send = (type, fields) => process.send?.({ quorate: type, ...fields }, undefined, undefined, () => {});

/** @param {Claim} claim @param {string | Buffer} progress */
function storeProgress({ token }, progress) {
    return new Promise((resolve, reject) => {
        progressReplies.set(++progressCount, (failure) => (failure ? reject(restoreFailure(failure)) : resolve(undefined)));
        send("progress", { number: progressCount, token, progress });
    });
}

/** @param {{ url: string, queue: string, keepResults: boolean, isJson: boolean, parent: number, discovered: typeof discoveries.own }} settings */
async function load({ url, queue, keepResults, isJson, parent, discovered }) {
    discoveries.inherited = discovered;
    new Thread(require.resolve("./parent_watch.cjs"), { workerData: parent, execArgv: [], env: {} }).unref();
    const { definitions, handler } = await loadModule(url);
    for (const { db } of definitions) observe(db);
    const own = definitions.filter((definition) => definition.queue.name === queue);
    const tasks = new Map(own.flatMap((definition) => [...definition.tasks]));
    if (handler) checkHandler(handler);
    else if (tasks.size === 0) throw new Error(`it exports neither the queue ${queue} with tasks, nor a handler as its default`);
    const clones = !isJson && (own[0]?.serializer ?? json) === json;
    const serializer = isJson ? json : clones ? v8 : own[0].serializer;
    // The lazy client only records transactions, and never connects.
    const context = { db: own[0]?.db ?? new Redis({ lazyConnect: true }), queue, serializer, storeProgress };
    run = async ({ delivery, data }) => {
        const claim = new Claim(context, delivery, 0);
        if (clones) Object.defineProperty(claim, "data", { value: data });
        const started = performance.now();
        let result;
        try {
            result = claim.resultOf(await handlerFor(tasks, handler, claim.task)(claim));
        } finally {
            claim.closeTransaction();
        }

        const commands = claim.commands();
        if (commands.length > 0) refuseWatch(started);
        return { result: keepResults ? encodeResult(serializer, result) : undefined, commands };
    };
    return { clones, timeLimits: new Map([...tasks].map(([name, task]) => [name, task.timeLimit])) };
}

Object.assign(process, { [IS_CHILD]: { observe } });
// A service manager may signal all processes of the service. The parent decides when its children end.
process.on("SIGTERM", () => {}).on("SIGINT", () => {});
process.on("disconnect", () => process.kill(process.platform === "win32" ? process.pid : -process.pid, "SIGKILL"));
process.on("uncaughtException", (error) => {
    if (process.listenerCount("uncaughtException") > 1) return;
    console.error(error);
    send("crashed", { failure: describeFailure(error) });
});
process.on("message", (/** @type {any} */ message) => {
    if (message.type === "exit") process.stdout.write("", () => process.stderr.write("", () => process.exit(0)));
    else if (message.type === "progress") {
        progressReplies.get(message.number)?.(message.failure);
        progressReplies.delete(message.number);
    } else {
        (message.type === "load" ? load : run)(message).then((reply) => send("done", reply), (error) => send("failed", { failure: describeFailure(error) }));
    }
});
