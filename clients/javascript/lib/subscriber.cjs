// A durable subscriber of a stream. Its writes and its position change in one transaction.
"use strict";
const { load } = require("./modules.cjs");
const { setTimeout: sleep } = load("node:timers/promises");
const { BLOCK_MS, BlockingConnection } = require("./blocking_connection.cjs");
const { EntriesLost } = require("./errors.cjs");
const { checkHandler, checkReturned, warnUnknown } = require("./options.cjs");
const { asObject, isClosed, isReply, isStaleToken, isTransportError, isUnavailable } = require("./protocol.cjs");
const { Recording } = require("./recording.cjs");
const { Backoff } = require("./timing.cjs");
const { execute, replay } = require("./transactions.cjs");
const { currentWatch, multiAfter, trackWatch } = require("./watch.cjs");

/**
 * The commands added to `transaction` take effect exactly once. `exec` throws.
 * @typedef {{ entries: { id: string, fields: Record<string, string> }[], transaction: import("ioredis").ChainableCommander }} Batch
 */

/**
 * @typedef {object} SubscriberOptions
 * @property {string} [start] A new subscriber starts after this ID: "0" (the default) for all entries, or "$" for those added after `subscribe`.
 * @property {number} [count] The most entries in a batch. The default is 100.
 * @property {[field: string, pattern: string]} [match] Selects the entries whose field matches a glob pattern.
 */

/** The subscriber `name` of a stream. Subscribers with the same name get the same entries, and only one of them commits each batch. */
class Subscriber {
    #db;
    #start;
    #filter;
    #exists = false;
    #isStopping = false;

    /** @param {import("ioredis").Redis} db @param {string} stream @param {string} name @param {SubscriberOptions} [options] */
    constructor(db, stream, name, { start = "0", count = 100, match, ...unknown } = {}) {
        warnUnknown("Subscriber", unknown);
        this.stream = stream;
        this.name = name;
        this.#db = db;
        trackWatch(db);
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
        return this.#handle(handler);
    }

    /**
     * Handles batches until `stop` is called. It waits while the cluster is unavailable or a queue is full, and throws any other error.
     * @param {(batch: Batch) => unknown} handler
     */
    async run(handler) {
        const own = new BlockingConnection(this.#db);
        try {
            for (let backoff; !this.#isStopping; ) {
                try {
                    await this.#handle(handler, own);
                    backoff = undefined;
                } catch (error) {
                    if (!isUnavailable(error)) throw error;
                    await (backoff ??= new Backoff(50, 2000)).pause();
                }
            }
        } finally {
            own.close();
        }
    }

    /** Makes `run` return after the current batch. */
    stop() {
        this.#isStopping = true;
    }

    /** @param {(batch: Batch) => unknown} handler @param {BlockingConnection} [own] The connection of `run`. */
    async #handle(handler, own) {
        checkHandler(handler);
        if (!this.#exists) await this.subscribe();
        const words = [this.stream, this.name, ...this.#filter];
        const reply = await (own ? own.send("XSUB", [...words, "BLOCK", BLOCK_MS], "call") : this.#db.call("XSUB", words))
            .catch((error) => Promise.reject(isReply(error, /^LOST/) ? new EntriesLost(error.message) : error));
        if (reply === null) return false;
        const [first, last, entries] = /** @type {[string, string, [string, unknown][]]} */ (reply);
        const recording = new Recording(this.#db);
        const batch = { entries: entries.map(([id, fields]) => ({ id, fields: asObject(fields) })), transaction: recording.transaction };
        try {
            if (entries.length > 0) checkReturned(await handler(batch));
        } finally {
            recording.close();
        }
        const failed = (await this.#commit(recording.recorded(), [first, last], own !== undefined)).find(([error]) => error);
        if (failed) throw failed[0];
        return true;
    }

    /** @param {import("./transactions.cjs").RecordedCommand[]} commands @param {string[]} range @param {boolean} waits */
    async #commit(commands, range, waits) {
        const watch = currentWatch(this.#db);
        for (const backoff = new Backoff(50, 2000); ; await backoff.pause()) {
            try {
                return await execute(replay(multiAfter(this.#db, watch), commands).call("XGROUP", "ACK", this.stream, this.name, ...range));
            } catch (error) {
                // An earlier attempt, or another subscriber with the same name, has committed the batch.
                if (isStaleToken(error)) return [];
                // The server discards the whole transaction if a full queue refuses one of its jobs.
                if (!waits || isClosed(this.#db) || !(isTransportError(error) || isReply(error, /^OVERLOADED/))) throw error;
                if (this.#isStopping) return [];
                // The handler has to read again.
                if (watch) return sleep(1000, []);
            }
        }
    }
}

exports.Subscriber = Subscriber;
