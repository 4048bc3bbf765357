// Sends the commands of a worker in one pipeline per turn of the event loop. Not part of the public interface.
import { execute, isReply, isUnavailable } from "./protocol.mjs";

/** @import { Word } from "./protocol.mjs" */
/** @typedef {{ name: string, args: Word[], resolve(reply: unknown): void, reject(error: unknown): void }} Request */

/** The commands that complete many jobs, by the command for one job. One of them costs the client and the server much less than many. */
const BATCH_COMMANDS = { QACK: "QMACK", QCOMPLETE: "QMCOMPLETE" };
const BATCH_JOBS_MAX = 1000;
/** A longer result gets a command of its own, which keeps a batch small. */
const BATCH_RESULT_LENGTH_MAX = 1024;

export class Outbox {
    #db;
    #queue;
    /** @type {Request[]} */
    #requests = [];
    /** False if the cluster version or the user's permissions allow no batches. */
    #mayBatch = true;

    /** @param {import("ioredis").Redis} db @param {string} queue */
    constructor(db, queue) {
        this.#db = db;
        this.#queue = queue;
    }

    /** Sends a command on the queue. @param {string} name @param {Word[]} args The arguments after the key. */
    send(name, args) {
        if (this.#requests.length === 0) process.nextTick(() => this.#flush());
        return new Promise((resolve, reject) => this.#requests.push({ name, args, resolve, reject }));
    }

    #flush() {
        let requests = this.#requests.splice(0);
        for (const [single, many] of this.#mayBatch ? Object.entries(BATCH_COMMANDS) : []) {
            /** @param {Request} request */
            const fits = ({ name, args: [, result = ""] }) => name === single && /** @type {string} */ (result).length <= BATCH_RESULT_LENGTH_MAX;
            const batched = requests.filter(fits);
            if (batched.length < 2) continue;
            requests = requests.filter((request) => !fits(request));
            while (batched.length > 0) this.#sendBatch(many, batched.splice(0, BATCH_JOBS_MAX));
        }
        if (requests.length > 0) this.#sendEach(requests);
    }

    /** @param {string} name @param {Request[]} requests */
    async #sendBatch(name, requests) {
        let failed;
        try {
            const replies = /** @type {unknown[]} */ (await this.#db.call(name, [this.#queue, ...requests.flatMap(({ args }) => args)]));
            failed = requests.filter((request, at) => (Number(replies[at]) === 1 ? request.resolve(1) : true));
        } catch (error) {
            if (isUnavailable(error)) return requests.forEach(({ reject }) => reject(error));
            if (isReply(error, /^(NOPERM|ERR unknown command)/)) this.#mayBatch = false;
            failed = requests;
        }
        // The command for one job gets the error for that job.
        if (failed.length > 0) await this.#sendEach(failed);
    }

    /** @param {Request[]} requests */
    async #sendEach(requests) {
        const pipeline = this.#db.pipeline();
        for (const { name, args } of requests) pipeline.call(name, [this.#queue, ...args]);
        const replies = await execute(pipeline).catch((error) => requests.map(() => [error]));
        replies.forEach(([error, reply], at) => (error ? requests[at].reject(error) : requests[at].resolve(reply)));
    }
}
