// A durable subscriber of a stream. Its writes and its position change in one transaction.
import { EntriesLost } from "./errors.mjs";
import { BLOCK_MS, Backoff, asObject, blockingConnection, commit, isReply, isStaleToken, isUnavailable } from "./protocol.mjs";

/**
 * The commands added to `transaction` take effect exactly once. Do not execute it.
 * @typedef {{ entries: { id: string, fields: Record<string, string> }[], transaction: import("ioredis").ChainableCommander }} Batch
 */

/**
 * @typedef {object} SubscriberOptions
 * @property {string} [start] A new subscriber starts after this ID: "0" (the default) for all entries, or "$" for those added after `subscribe`.
 * @property {number} [count] The most entries in a batch. The default is 100.
 * @property {[field: string, pattern: string]} [match] Selects the entries whose field matches a glob pattern.
 */

/** The subscriber `name` of a stream. */
export class Subscriber {
    #db;
    #start;
    #filter;
    #exists = false;
    #isStopping = false;

    /** @param {import("ioredis").Redis} db @param {string} stream @param {string} name @param {SubscriberOptions} [options] */
    constructor(db, stream, name, { start = "0", count = 100, match } = {}) {
        this.stream = stream;
        this.name = name;
        this.#db = db;
        this.#start = start;
        this.#filter = ["COUNT", count, ...(match ? ["MATCH", ...match] : [])];
    }

    /** Creates the stream and the subscriber unless they exist. The first `poll` does this too. */
    async subscribe() {
        try {
            await this.#db.call("XGROUP", "CREATE", this.stream, this.name, this.#start, "MKSTREAM");
        } catch (error) {
            if (!isReply(error, /^BUSYGROUP/)) throw error;
        }
        this.#exists = true;
    }

    /** Continues after this ID, and accepts all gaps so far. @param {string} id */
    async seek(id) {
        await this.#db.call("XGROUP", "SETID", this.stream, this.name, id);
    }

    /**
     * Handles one batch. Returns false if there was none. If the handler throws, nothing is committed, and the next call gets the same entries.
     * @param {(batch: Batch) => unknown} handler
     */
    poll(handler) {
        return this.#handle(handler, this.#db, []);
    }

    /**
     * Handles batches until `stop` is called. It waits while the cluster is unavailable, and throws any other error.
     * @param {(batch: Batch) => unknown} handler
     */
    async run(handler) {
        const own = blockingConnection(this.#db);
        try {
            for (let backoff; !this.#isStopping; ) {
                try {
                    await this.#handle(handler, own, ["BLOCK", BLOCK_MS]);
                    backoff = undefined;
                } catch (error) {
                    if (!isUnavailable(error)) throw error;
                    await (backoff ??= new Backoff(50, 2000)).pause();
                }
            }
        } finally {
            own.disconnect();
        }
    }

    /** Makes `run` return after the current batch. */
    stop() {
        this.#isStopping = true;
    }

    /** @param {(batch: Batch) => unknown} handler @param {import("ioredis").Redis} reader @param {(string | number)[]} block */
    async #handle(handler, reader, block) {
        if (!this.#exists) await this.subscribe();
        const reply = await reader
            .call("XSUB", [this.stream, this.name, ...this.#filter, ...block])
            .catch((error) => Promise.reject(isReply(error, /^LOST/) ? new EntriesLost(error.message) : error));
        if (reply === null) return false;
        const [first, last, entries] = /** @type {[string, string, [string, unknown][]]} */ (reply);
        const transaction = this.#db.multi();
        if (entries.length > 0) await handler({ entries: entries.map(([id, fields]) => ({ id, fields: asObject(fields) })), transaction });
        try {
            await commit(transaction.call("XGROUP", "ACK", this.stream, this.name, first, last));
        } catch (error) {
            // Otherwise another process with the same name has handled the batch.
            if (!isStaleToken(error)) throw error;
        }
        return true;
    }
}
