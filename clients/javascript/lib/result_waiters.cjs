// Waits for the jobs of one queue with QWAIT, on two connections for any number of callers. Not part of the public interface.
//
// IDs cannot be added to a blocked QWAIT. The first connection blocks for up to a second. The second covers the remaining IDs with short
// waits, until the first takes them over.
"use strict";
const { load } = require("./modules.cjs");
const { clearTimeout, setTimeout } = load("node:timers");
const { setImmediate: nextTurn } = load("node:timers/promises");
const { BLOCK_MS, BlockingConnection } = require("./blocking_connection.cjs");
const { BATCH_JOBS_MAX, isClosed, isTransportError } = require("./protocol.cjs");
const { mapPerClient } = require("./shared.cjs");
const { endsWithin } = require("./timing.cjs");

/** @import { Redis } from "ioredis" */

const SHORT_BLOCK_MS = 50;
/** Unused connections stay open this long, for a caller that waits for one job after another. */
const IDLE_MS = 1000;
/** @type {(db: Redis) => Map<string, ResultWaiters>} */
const waitersOf = mapPerClient();
/** @type {WeakSet<Redis>} */
const closesWithClient = new WeakSet();

class ResultWaiters {
    #db;
    #queue;
    #readers;
    /** @type {Map<string, Set<() => void>>} By UID. */
    #waiters = new Map();
    /** @type {Set<string>} The UIDs that are in no QWAIT now, oldest first. */
    #uncovered = new Set();
    /** @type {Set<string>} */
    #inLongWait = new Set();
    #isSupported = true;
    #idleTimer = setTimeout(() => this.#waiters.size === 0 && this.close(), IDLE_MS).unref();

    /** @param {Redis} db @param {string} queue */
    constructor(db, queue) {
        this.#db = db;
        this.#queue = queue;
        this.#readers = [BLOCK_MS, SHORT_BLOCK_MS].map((block) => ({ block, connection: new BlockingConnection(db), isBusy: false }));
    }

    /** @param {string} uid @param {number} timeout */
    async wait(uid, timeout) {
        this.#idleTimer.refresh();
        if (!this.#isSupported) return;
        let wake = () => {};
        const woken = new Promise((resolve) => (wake = () => resolve(undefined)));
        const waiters = this.#waiters.get(uid) ?? new Set();
        if (waiters.size === 0) this.#uncovered.add(uid);
        this.#waiters.set(uid, waiters.add(wake));
        nextTurn().then(() => this.#startReaders());
        await endsWithin(woken, timeout);
        if (waiters.delete(wake) && waiters.size === 0) this.#wake(uid);
        this.#idleTimer.refresh();
    }

    close() {
        if (waitersOf(this.#db).get(this.#queue) === this) waitersOf(this.#db).delete(this.#queue);
        clearTimeout(this.#idleTimer);
        for (const uid of this.#waiters.keys()) this.#wake(uid);
        for (const { connection } of this.#readers) connection.close();
    }

    #startReaders() {
        if (isClosed(this.#db)) return this.close();
        const [long, short] = this.#readers;
        if (!long.isBusy) this.#read(long, this.#waiters.keys());
        if (!short.isBusy) this.#read(short, this.#uncovered);
    }

    /** @param {{ block: number, connection: BlockingConnection, isBusy: boolean }} reader @param {Iterable<string>} candidates */
    async #read(reader, candidates) {
        /** @type {string[]} */
        const uids = [];
        for (const uid of candidates) if (uids.push(uid) === BATCH_JOBS_MAX) break;
        if (uids.length === 0) return;
        for (const uid of uids) this.#uncovered.delete(uid);
        if (reader.block === BLOCK_MS) this.#inLongWait = new Set(uids);
        reader.isBusy = true;
        const ready = await reader.connection.send("QWAIT", [this.#queue, reader.block, ...uids]).catch((error) => {
            // The callers read their jobs, and come back after a backoff.
            if (!isTransportError(error)) this.#isSupported = false;
            return uids;
        });
        reader.isBusy = false;
        if (reader.block === BLOCK_MS) this.#inLongWait.clear();
        for (const uid of ready ?? []) this.#wake(String(uid));
        for (const uid of uids) if (this.#waiters.has(uid) && !this.#inLongWait.has(uid)) this.#uncovered.add(uid);
        this.#startReaders();
    }

    /** @param {string} uid */
    #wake(uid) {
        const waiters = this.#waiters.get(uid);
        this.#waiters.delete(uid);
        this.#uncovered.delete(uid);
        waiters?.forEach((wake) => wake());
        waiters?.clear();
    }
}

/**
 * Returns when the job may have finished, or after `timeout`. Returns at once if QWAIT fails.
 * @param {Redis} db @param {string} queue @param {string} uid @param {number} timeout
 */
function waitForJob(db, queue, uid, timeout) {
    const all = waitersOf(db);
    if (!closesWithClient.has(db)) closesWithClient.add(db.on("end", () => all.forEach((waiters) => waiters.close())));
    const waiters = all.get(queue) ?? new ResultWaiters(db, queue);
    all.set(queue, waiters);
    return waiters.wait(uid, timeout);
}

exports.waitForJob = waitForJob;
