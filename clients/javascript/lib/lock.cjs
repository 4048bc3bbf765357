// A distributed lock that renews itself and has a fencing token.
"use strict";
const { load } = require("./modules.cjs");
const { clearTimeout, setTimeout } = load("node:timers");
const { LockLost } = require("./errors.cjs");
const { waitForLock } = require("./lock_waiters.cjs");
const { checkHandler, checkReturned, warnUnknown } = require("./options.cjs");
const { isStaleToken } = require("./protocol.cjs");
const { Recording } = require("./recording.cjs");
const { commit } = require("./transactions.cjs");
const { currentWatch, multiAfter, trackWatch } = require("./watch.cjs");

/** @typedef {{ ttl?: number, timeout?: number }} LockOptions `ttl` defaults to 30 s. Without `timeout` the wait has no limit. With 0 there is one attempt. */

/** A lock that expires `ttl` after its holder has stopped renewing it. It is not reentrant. */
class Lock {
    #db;
    #ttl;
    #lost = new AbortController();
    #isReleased = false;
    /** @type {NodeJS.Timeout | undefined} */
    #renewal;
    /** @type {NodeJS.Timeout | undefined} */
    #expiry;

    /** @private @param {import("ioredis").Redis} db @param {string} name @param {number} token @param {number} ttl */
    constructor(db, name, token, ttl) {
        this.#db = db;
        this.#ttl = ttl;
        this.name = name;
        /** The fencing token. It is greater than that of every earlier holder. */
        this.token = token;
    }

    /**
     * Waits for the lock and starts to renew it. Throws a TimeoutError after `timeout`.
     * @param {import("ioredis").Redis} db @param {string} name @param {LockOptions} [options]
     */
    static async acquire(db, name, { ttl = 30_000, timeout = Infinity, ...unknown } = {}) {
        warnUnknown("Lock", unknown);
        trackWatch(db);
        const deadline = performance.now() + timeout;
        for (;;) {
            const sent = performance.now();
            const token = (await db.call("LOCK", name, ttl)) ?? (await waitForLock(db, name, ttl, deadline));
            const lock = new Lock(db, name, Number(token), ttl);
            // After a long wait, the client cannot tell when the server granted the lock.
            if (performance.now() - sent < ttl / 3) lock.#confirm(sent);
            else await lock.#renew();
            if (!lock.signal.aborted) return lock;
        }
    }

    /**
     * Aborted if the lock is lost, or could not be renewed in time. Use it to stop early. Only the token protects writes.
     * @returns {AbortSignal}
     */
    get signal() {
        return this.#lost.signal;
    }

    /**
     * Runs the commands that `build` adds if the lock is still held, and returns their replies. Otherwise it changes nothing and throws LockLost.
     * @param {(transaction: import("ioredis").ChainableCommander) => unknown} build
     */
    async transaction(build) {
        const recording = new Recording(this.#db, { returnsReplies: true });
        try {
            recording.checkAwaitedReads(checkReturned(await build(recording.transaction)));
        } finally {
            recording.close();
        }

        const transaction = multiAfter(this.#db, currentWatch(this.#db));
        for (const command of recording.commands()) /** @type {any} */ (transaction).sendCommand(command);
        const replies = await commit(transaction.call("EXTEND", this.name, this.token, 0)).catch((error) => Promise.reject(this.#explain(error)));
        return replies.slice(0, -1);
    }

    /** Releases the lock. Throws LockLost if it was lost. A second call does nothing. */
    async release() {
        if (this.#isReleased) return;
        this.#isReleased = true;
        this.#stopTimers();
        await this.#db.call("RELEASE", this.name, this.token).catch((error) => Promise.reject(this.#explain(error)));
    }

    /** Supports `await using`. */
    [Symbol.asyncDispose]() {
        return this.release();
    }

    /** Records that the server has extended the lock at some time after `sent`. @param {number} sent */
    #confirm(sent) {
        if (this.#isReleased || this.signal.aborted) return;
        this.#stopTimers();
        this.#renewal = setTimeout(() => this.#renew(), this.#ttl / 3).unref();
        this.#expiry = setTimeout(() => this.#lose(), Math.max(0, sent + this.#ttl - performance.now())).unref();
    }

    async #renew() {
        const sent = performance.now();
        try {
            await this.#db.call("EXTEND", this.name, this.token, this.#ttl);
            this.#confirm(sent);
        } catch (error) {
            if (this.#isReleased) return;
            if (isStaleToken(error) || this.#expiry === undefined) this.#lose();
            else if (!this.signal.aborted) this.#renewal = setTimeout(() => this.#renew(), this.#ttl / 10).unref();
        }
    }

    #lose() {
        this.#stopTimers();
        this.#lost.abort(new LockLost(`the lock ${this.name} has expired or was deleted`));
        return this.signal.reason;
    }

    /** @param {unknown} error */
    #explain(error) {
        return isStaleToken(error) ? this.#lose() : error;
    }

    #stopTimers() {
        clearTimeout(this.#renewal);
        clearTimeout(this.#expiry);
    }
}

/**
 * Runs `action` under a lock. Throws LockLost afterwards if the lock was lost in the meantime.
 * @template T
 * @param {import("ioredis").Redis} db @param {string} name @param {(lock: Lock) => T | Promise<T>} action @param {LockOptions} [options]
 * @returns {Promise<T>}
 */
async function withLock(db, name, action, options) {
    checkHandler(action);
    const lock = await Lock.acquire(db, name, options);
    let result;
    try {
        result = await action(lock);
    } catch (error) {
        // A failed release must not hide the error of the action.
        await lock.release().catch(() => {});
        throw error;
    }
    await lock.release();
    return result;
}

exports.Lock = Lock;
exports.withLock = withLock;
