// A job queue, as producers and operators use it.
"use strict";
const { load } = require("./modules.cjs");
const { setTimeout: sleep } = load("node:timers/promises");
const { DEFINITION } = require("./definitions.cjs");
const { JobFailed, JobNotFound, QuorateError, TimeoutError } = require("./errors.cjs");
const { JobHandle } = require("./job_handle.cjs");
const { Call, JobInfo } = require("./jobs.cjs");
const { checkText, warnUnknown } = require("./options.cjs");
const { PAUSE_MS, asObject, callBuffer, isClosed, isTransportError } = require("./protocol.cjs");
const { waitForJob } = require("./result_waiters.cjs");
const { json } = require("./serializers.cjs");
const { createTask } = require("./task.cjs");
const { Backoff, endsWithin } = require("./timing.cjs");
const { commit, supportsAtomic } = require("./transactions.cjs");
const { Worker } = require("./worker.cjs");

/** @import { JobOptions, Settings, State, Step } from "./jobs.cjs" */
/** @import { Word } from "./protocol.cjs" */
/** @import { Handler, WorkerOptions } from "./worker.cjs" */

/** @typedef {import("./task.cjs").TaskOptions} TaskOptions */
/**
 * @template [Data=any]
 * @template [Result=any]
 * @typedef {import("./task.cjs").Task<Data, Result>} Task
 */

/** `result` allows a read of the job this long, even beyond its timeout. */
const READ_MS = 2000;
/** The server takes these options in whole milliseconds. */
const DURATIONS = new Set(["delay", "within", "every", "backoff", "retain"]);
/** The server accepts any text for these options. */
const NAMES = new Set(["id", "group", "task"]);

/** `add` returns null for a duplicate, and that names no job. @param {string | null} id */
function idWord(id) {
    return id === null ? "" : checkText("a job ID", id);
}

/** The options of QADD and of QSET that have one value. */
const JOB_OPTIONS = new Map(Object.entries({
    id: "ID", group: "GROUP", priority: "PRIORITY", within: "WITHIN", every: "EVERY", cron: "CRON", timezone: "TZ", delay: "DELAY",
    task: "TASK", tries: "TRIES", backoff: "BACKOFF",
}));
const SETTINGS = new Map(Object.entries({
    tries: "TRIES", backoff: "BACKOFF", limit: "LIMIT", groupLimit: "GROUPLIMIT", maxLength: "MAXLEN", keep: "KEEP", retain: "RETAIN",
}));

/** @param {Map<string, string>} names @param {Record<string, Word | undefined>} options @returns {Word[]} */
function wordsOf(names, options) {
    const given = Object.keys(options);
    if (given.length === 0) return [];
    const unknown = given.find((name) => !names.has(name));
    if (unknown) throw new TypeError(`unknown option: ${unknown}`);
    const words = [];
    for (const [name, keyword] of names) {
        let value = options[name];
        if (typeof value === "number" && DURATIONS.has(name)) value = Math.ceil(name === "delay" ? Math.max(value, 0) : value);
        if (value && NAMES.has(name)) checkText(name, value);
        if (value !== undefined) words.push(keyword, value);
    }
    return words;
}

/**
 * The queue at the key `name`.
 * @template [Data=any]
 * @template [Result=any]
 */
class Queue {
    #db;
    #serializer;
    /** @type {import("./definitions.cjs").Definition} */
    #definition;

    /**
     * @param {import("ioredis").Redis} db @param {string} name
     * @param {{ serializer?: import("./serializers.cjs").Serializer }} [options] The serializer encodes job data, results and progress.
     */
    constructor(db, name, { serializer = json, ...unknown } = {}) {
        warnUnknown("Queue", unknown);
        this.name = name;
        this.#db = db;
        this.#serializer = serializer;
        this.#definition = { queue: this, db, serializer, tasks: new Map() };
        Object.defineProperty(this, DEFINITION, { value: this.#definition });
    }

    /**
     * Adds a job and returns its ID.
     * @overload @param {Data | Call} data @param {JobOptions & { id?: undefined }} [options] @returns {Promise<string>}
     */
    /**
     * Returns null if a job with this ID is already waiting.
     * @overload @param {Data | Call} data @param {JobOptions} [options] @returns {Promise<string | null>}
     */
    /** @param {Data | Call} data @param {JobOptions} [options] */
    async add(data, options = {}) {
        return /** @type {string | null} */ (await this.#db.call("QADD", this.#jobWords(data, options)));
    }

    /**
     * Adds a job and returns its handle. If a job with this ID is already waiting, it returns the handle of that job.
     * @param {Data | Call} data @param {JobOptions} [options] @returns {Promise<JobHandle<Data, Result>>}
     */
    async submit(data, options = {}) {
        const uid = await this.#db.call("QADD", [...this.#jobWords(data, options), "WITHUID"]);
        if (uid === null) throw new QuorateError(`the ID ${options.id} belongs to a step of a saga`);
        return new JobHandle(this, String(uid));
    }

    /**
     * Registers the handler for the jobs of the task `name`.
     * @template [TaskData=Data]
     * @template [TaskResult=Result]
     * @param {string} name @param {Handler<TaskData, TaskResult>} handler @param {TaskOptions} [options] @returns {Task<TaskData, TaskResult>}
     */
    task(name, handler, options) {
        if (this.#definition.tasks.has(name)) throw new TypeError(`the queue ${this.name} already has a task ${name}`);
        const task = createTask(this, name, handler, options);
        this.#definition.tasks.set(name, task);
        return Object.defineProperty(task, DEFINITION, { value: this.#definition });
    }

    /**
     * Adds a job when `transaction` is executed, such as that of another job.
     * @param {import("ioredis").ChainableCommander} transaction @param {Data | Call} data @param {JobOptions} [options]
     */
    addTo(transaction, data, options = {}) {
        transaction.call("QADD", this.#jobWords(data, options));
    }

    /**
     * Adds jobs in one transaction. If the server refuses one of them, it adds the others, and this method throws the error.
     * If any job has `after`, it adds all or none, because a job would not wait for a dependency that was refused.
     * @param {Iterable<{ data: Data | Call } & JobOptions>} jobs
     */
    async addMany(jobs) {
        const transaction = this.#db.multi();
        let [count, hasDependencies] = [0, false];
        for (const { data, ...options } of jobs) {
            this.addTo(transaction, data, options);
            count++;
            if (Array.from(options.after ?? []).length > 0) hasDependencies = true;
        }
        if (hasDependencies && (await supportsAtomic(this.#db))) transaction.call("ATOMIC");
        return /** @type {(string | null)[]} */ ((await commit(transaction)).slice(0, count));
    }

    /** Starts a saga. Returns false if the queue has a running or a retained saga with this ID. @param {string} id @param {Step<Data>[]} steps */
    async addSaga(id, steps) {
        const words = steps.flatMap(({ data, group, within, undo, undoGroup = group, ...unknown }) => {
            warnUnknown("Queue.addSaga", unknown);
            const step = ["STEP", ...this.#payload(data), ...wordsOf(JOB_OPTIONS, { group, within })];
            return undo === undefined ? step : [...step, "UNDO", ...this.#payload(undo), ...wordsOf(JOB_OPTIONS, { group: undoGroup })];
        });
        return (await this.#db.call("QSAGA", [this.name, checkText("the ID of a saga", id), ...words])) !== null;
    }

    /**
     * Starts a worker for the tasks of this queue.
     * @overload @param {WorkerOptions<Data, Result>} [options] @returns {Worker<Data, Result>}
     */
    /**
     * Starts a worker whose handler gets the jobs that have no registered task.
     * @overload @param {Handler<Data, Result> | undefined} handler @param {WorkerOptions<Data, Result>} [options] @returns {Worker<Data, Result>}
     */
    /** @param {Handler<Data, Result> | WorkerOptions<Data, Result>} [first] @param {WorkerOptions<Data, Result>} [second] */
    worker(first, second) {
        const [handler, options] = typeof first === "object" ? [undefined, first ?? second] : [first, second];
        const all = { serializer: this.#serializer, ...options, [DEFINITION]: this.#definition };
        return new Worker(this.#db, this.name, handler, all);
    }

    /** @param {string} id @returns {Promise<JobInfo<Data, Result> | null>} */
    async job(id) {
        const reply = await callBuffer(this.#db, "QINFO", [this.name, "ID", idWord(id)]);
        return reply === null ? null : new JobInfo(reply, this.#serializer);
    }

    /**
     * Waits until a job or a saga has completed, and returns its result. For a recurring job, that is its last result. It also waits while
     * the cluster is unavailable. Throws JobFailed, JobNotFound or a TimeoutError.
     * @param {string} id An ID or a UID. @param {{ timeout?: number }} [options] @returns {Promise<Result>}
     */
    async result(id, { timeout = Infinity, ...unknown } = {}) {
        warnUnknown("Queue.result", unknown);
        idWord(id);
        const [deadline, backoff] = [performance.now() + timeout, new Backoff(5, 500)];
        for (let name = id, isFirst = true; ; isFirst = false) {
            const job = await this.#jobIfAvailable(name, deadline);
            if (job === null && name === id) throw new JobNotFound(`the queue has no job ${id}`);
            if (job?.state === "dead" || job?.state === "undone") throw new JobFailed(id, job.reason);
            if (job?.state === "done" || (job?.schedule && job.hasResult)) return /** @type {Result} */ (job.result);
            if (performance.now() >= deadline) throw new TimeoutError(`job ${id} has not completed`);
            // A later job with the same ID does not take the place of this one, unless this one is removed.
            if (job !== undefined) name = job?.uid ?? id;
            if (!isFirst) await backoff.pause(deadline);
            if (job && job.uid !== job.id) await waitForJob(this.#db, this.name, name, deadline - performance.now());
        }
    }

    /** Returns undefined if the cluster is unavailable. @param {string} id @param {number} deadline */
    async #jobIfAvailable(id, deadline) {
        if (isClosed(this.#db)) throw new Error("Connection is closed.");
        const job = this.job(id).catch((error) => (isTransportError(error) ? undefined : Promise.reject(error)));
        return (await endsWithin(job, Math.max(deadline - performance.now(), READ_MS))) ? job : undefined;
    }

    /** Iterates over the jobs in a state. @param {State} state @returns {AsyncGenerator<JobInfo<Data, Result>>} */
    async *jobs(state) {
        let cursor = "0";
        do {
            const [next, page] = /** @type {any} */ (await callBuffer(this.#db, "QINFO", [this.name, "LIST", state, cursor, "COUNT", 100])) ?? [0, []];
            for (const reply of page) yield new JobInfo(reply, this.#serializer);
            cursor = String(next);
        } while (cursor !== "0");
    }

    /** The reply of QINFO. It is empty if the queue does not exist. @returns {Promise<Record<string, number>>} */
    async counts() {
        return asObject((await this.#db.call("QINFO", this.name)) ?? []);
    }

    /** Changes settings of the queue. The others keep their values. @param {Settings} settings */
    async configure({ rate, groupRate, ...settings }) {
        const words = wordsOf(SETTINGS, settings);
        for (const [keyword, value] of Object.entries({ RATE: rate, GROUPRATE: groupRate })) {
            if (value !== undefined) words.push(keyword, ...(value === null ? [0, 0] : [value.count, value.period]));
        }
        if (words.length > 0) await this.#db.call("QSET", [this.name, ...words]);
    }

    /**
     * Cancels a job, a schedule or a saga. Returns the number of jobs that changed. `*` stands for up to 10,000 jobs.
     * @param {string} id @param {{ running?: boolean }} [options] With `running`, it also removes a running job and aborts its signal.
     */
    async cancel(id, { running = false, ...unknown } = {}) {
        warnUnknown("Queue.cancel", unknown);
        return Number(await this.#db.call("QJOB", running ? "ABORT" : "CANCEL", this.name, idWord(id)));
    }

    /** Requeues a dead-letter job. Returns the number of jobs that changed. `*` stands for up to 10,000 jobs. @param {string} id */
    async retry(id) {
        return Number(await this.#db.call("QJOB", "RETRY", this.name, idWord(id)));
    }

    /** Pauses the queue. It returns after 250 ms, when the workers have stopped starting the jobs that they have claimed. */
    async pause() {
        await this.#db.call("QJOB", "PAUSE", this.name, "*");
        await sleep(PAUSE_MS);
    }

    async resume() {
        await this.#db.call("QJOB", "RESUME", this.name, "*");
    }

    /** @param {Data | Call} data */
    #payload(data) {
        return data instanceof Call ? [data.line, "CALL"] : [this.#serializer.serialize(data)];
    }

    /** @param {Data | Call} data @param {JobOptions} options */
    #jobWords(data, { after = [], replace, ...options }) {
        const words = [this.name, ...this.#payload(data), ...wordsOf(JOB_OPTIONS, options)];
        after.forEach((id) => words.push("AFTER", checkText("each element of after", id)));
        if (replace) words.push("REPLACE");
        return words;
    }
}

exports.Queue = Queue;
