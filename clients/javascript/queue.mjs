// A job queue, as producers and operators use it.
import { JobFailed, JobNotFound, TimeoutError } from "./errors.mjs";
import { Call, JobInfo } from "./jobs.mjs";
import { Backoff, asObject, commit, optionWords } from "./protocol.mjs";
import { json } from "./serializers.mjs";
import { Worker } from "./worker.mjs";

/** @import { JobOptions, Settings, State, Step } from "./jobs.mjs" */
/** @import { Word } from "./protocol.mjs" */

/** The options of QADD and of QSET that have one value. */
const JOB_OPTIONS = new Map(Object.entries({
    id: "ID", group: "GROUP", priority: "PRIORITY", within: "WITHIN", every: "EVERY", cron: "CRON", timezone: "TZ", delay: "DELAY",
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
    return optionWords(Object.fromEntries([...names].map(([name, keyword]) => [keyword, options[name]])));
}

/**
 * The queue at the key `name`.
 * @template [Data=any]
 * @template [Result=any]
 */
export class Queue {
    #db;
    #serializer;

    /**
     * @param {import("ioredis").Redis} db @param {string} name
     * @param {{ serializer?: import("./serializers.mjs").Serializer }} [options] The serializer encodes job data, results and progress.
     */
    constructor(db, name, { serializer = json } = {}) {
        this.name = name;
        this.#db = db;
        this.#serializer = serializer;
    }

    /**
     * Adds a job and returns its ID. Returns null if a job with this ID is already waiting.
     * @param {Data | Call} data @param {JobOptions} [options]
     */
    async add(data, options = {}) {
        return /** @type {string | null} */ (await this.#db.call("QADD", this.#jobWords(data, options)));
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
     * @param {Iterable<{ data: Data | Call } & JobOptions>} jobs
     */
    async addMany(jobs) {
        const transaction = this.#db.multi();
        for (const { data, ...options } of jobs) this.addTo(transaction, data, options);
        return /** @type {(string | null)[]} */ (await commit(transaction));
    }

    /** Starts a saga. Returns false if the queue has a running or a retained saga with this ID. @param {string} id @param {Step<Data>[]} steps */
    async addSaga(id, steps) {
        const words = steps.flatMap(({ data, group, within, undo, undoGroup = group }) => [
            ...["STEP", ...this.#task(data), ...optionWords({ GROUP: group, WITHIN: within })],
            ...(undo === undefined ? [] : ["UNDO", ...this.#task(undo), ...optionWords({ GROUP: undoGroup })]),
        ]);
        return (await this.#db.call("QSAGA", [this.name, id, ...words])) !== null;
    }

    /**
     * Starts a worker.
     * @param {(job: import("./worker.mjs").Job<Data>) => Result | Promise<Result>} handler
     * @param {import("./worker.mjs").WorkerOptions<Data, Result>} [options]
     * @returns {Worker<Data, Result>}
     */
    worker(handler, options) {
        return new Worker(this.#db, this.name, handler, { serializer: this.#serializer, ...options });
    }

    /** @param {string} id @returns {Promise<JobInfo<Data, Result> | null>} */
    async job(id) {
        const reply = await this.#db.callBuffer("QINFO", this.name, "ID", id);
        return reply === null ? null : new JobInfo(reply, this.#serializer);
    }

    /**
     * Polls until a job or a saga has completed, and returns its result. Throws JobFailed, JobNotFound or a TimeoutError.
     * @param {string} id @returns {Promise<Result>}
     */
    async result(id, { timeout = Infinity } = {}) {
        const [deadline, backoff] = [performance.now() + timeout, new Backoff(5, 500)];
        for (;;) {
            const job = await this.job(id);
            if (job === null) throw new JobNotFound(`the queue has no job ${id}`);
            if (job.state === "dead" || job.state === "undone") throw new JobFailed(id, job.reason);
            if (job.state === "done") return /** @type {Result} */ (job.result);
            if (performance.now() >= deadline) throw new TimeoutError(`job ${id} has not completed`);
            await backoff.pause(deadline);
        }
    }

    /** Iterates over the jobs in a state. @param {State} state @returns {AsyncGenerator<JobInfo<Data, Result>>} */
    async *jobs(state) {
        let cursor = "0";
        do {
            const [next, page] = /** @type {any} */ (await this.#db.callBuffer("QINFO", this.name, "LIST", state, cursor, "COUNT", 100)) ?? [0, []];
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

    /** Cancels a job, a schedule or a saga. Returns the number of jobs that changed. `*` stands for up to 10,000 jobs. @param {string} id */
    async cancel(id) {
        return Number(await this.#db.call("QJOB", "CANCEL", this.name, id));
    }

    /** Requeues a dead-letter job. Returns the number of jobs that changed. `*` stands for up to 10,000 jobs. @param {string} id */
    async retry(id) {
        return Number(await this.#db.call("QJOB", "RETRY", this.name, id));
    }

    async pause() {
        await this.#db.call("QJOB", "PAUSE", this.name, "*");
    }

    async resume() {
        await this.#db.call("QJOB", "RESUME", this.name, "*");
    }

    /** @param {Data | Call} data */
    #task(data) {
        return data instanceof Call ? [data.line, "CALL"] : [this.#serializer.serialize(data)];
    }

    /** @param {Data | Call} data @param {JobOptions} options */
    #jobWords(data, { after = [], replace, ...options }) {
        const words = [this.name, ...this.#task(data), ...wordsOf(JOB_OPTIONS, options)];
        after.forEach((id) => words.push("AFTER", id));
        if (replace) words.push("REPLACE");
        return words;
    }
}
