// Caches the results of a function. A cache lease lets one caller compute a missing value while the others wait.
"use strict";
const { TimeoutError } = require("./errors.cjs");
const { warnUnknown } = require("./options.cjs");
const { callBuffer, isRefusal, isTransportError, optionWords } = require("./protocol.cjs");
const { json } = require("./serializers.cjs");
const { Backoff, endsWithin } = require("./timing.cjs");

/** With `failOpen`, the database counts as unavailable while a command has been unanswered for this long. An election takes less. */
const FAIL_OPEN_MS = 1000;

/** @typedef {[data: Buffer | null, token: number | null]} LeaseReply */

/**
 * @template {unknown[]} Args
 * @typedef {object} CacheOptions
 * @property {(...args: Args) => string | Promise<string>} key
 * @property {number} ttl A value lasts this long, less a random part of up to 10 %.
 * @property {number} [lease] The time that one caller has to compute a value. The default is 10 s.
 * @property {number} [stale] In this last part of a value's life, one caller refreshes it while the others still get it.
 * @property {boolean} [failOpen] Calls the function directly while the database is unavailable or out of memory. `invalidate` still throws.
 * @property {import("./serializers.cjs").Serializer} [serializer]
 * @property {(error: unknown) => void} [onError] Gets the errors that the caller does not: a failed refresh, or a value that was not stored.
 */

/**
 * Returns a caching version of `load`. Its `invalidate` deletes a value, and keeps a computation that has already started from storing one.
 * @template {unknown[]} Args
 * @template T
 * @param {import("ioredis").Redis} db @param {(...args: Args) => T | Promise<T>} load @param {CacheOptions<Args>} options
 * @returns {((...args: Args) => Promise<T>) & { invalidate(...args: Args): Promise<void> }}
 */
function cached(db, load, { key, ttl, lease = 10_000, stale = 0, failOpen = false, serializer = json, onError = console.error, ...unknown }) {
    warnUnknown("cached", unknown);
    if (!(lease > 0 && stale >= 0 && stale < ttl * 0.9)) throw new RangeError("ttl and lease must be positive, and stale must be less than 90 % of ttl");
    /** @type {Map<string, Promise<LeaseReply>>} The next GETLEASE of each key, which its waiters share. */
    const polls = new Map();
    /** @type {Promise<unknown> | undefined} A command that has exceeded FAIL_OPEN_MS. */
    let overdue;

    /** Limits the wait for a reply if the cache fails open. @template R @param {Promise<R>} reply @returns {Promise<R>} */
    async function limited(reply) {
        if (!failOpen || (await endsWithin(reply, FAIL_OPEN_MS))) return reply;
        overdue ??= reply.catch(() => {}).then(() => (overdue = undefined));
        throw new TimeoutError("the database does not reply");
    }

    /** @param {string} name @param {number | null} token */
    async function release(name, token) {
        if (token !== null) await limited(db.call("RELEASE", name, token)).catch(() => {});
    }

    /** @param {string} name */
    async function isFresh(name) {
        const left = stale > 0 ? await limited(db.pttl(name)) : -1;
        return left === -1 || left >= stale;
    }

    /** @param {string} name */
    function getLease(name) {
        const reply = /** @type {Promise<LeaseReply>} */ (callBuffer(db, "GETLEASE", [name, lease, ...optionWords({ STALE: stale || undefined })]));
        return limited(reply).catch((error) => {
            // A lease that arrives late would make the other callers wait for nothing.
            reply.then(([, token]) => release(name, token), () => {});
            throw error;
        });
    }

    /**
     * Polls for a value or for the lease, because BLOCK would stall the shared connection. Returns neither if other callers have held the
     * lease for twice its duration.
     * @param {string} name @returns {Promise<LeaseReply>}
     */
    async function wait(name) {
        const [deadline, backoff] = [performance.now() + 2 * lease, new Backoff(10, 250)];
        let [data, token] = await getLease(name);
        while (data === null && token === null && performance.now() < deadline) {
            const shared = polls.get(name);
            if (shared) [data] = await shared;
            else {
                const poll = backoff.pause(deadline).then(() => getLease(name)).finally(() => polls.delete(name));
                polls.set(name, poll);
                [data, token] = await poll;
            }
        }
        return [data, token];
    }

    /** @param {string} name @returns {Promise<LeaseReply>} */
    async function lookUp(name) {
        if (overdue) return [null, null];
        let data = null;
        try {
            data = await limited(db.getBuffer(name));
            return data !== null && (await isFresh(name)) ? [data, null] : await wait(name);
        } catch (error) {
            if (!failOpen || !(error instanceof TimeoutError || isTransportError(error) || isRefusal(error))) throw error;
            onError(error);
            return [data, null];
        }
    }

    /** @param {string} name @param {Args} args */
    async function fetch(name, args) {
        const [old, token] = await lookUp(name);
        if (old !== null && token === null) return old;
        let data;
        try {
            data = Buffer.from(serializer.serialize(await load(...args)));
        } catch (error) {
            await release(name, token);
            if (old === null) throw error;
            onError(error);
            return old;
        }
        const expiry = optionWords({ PX: ttl, JITTER: Math.floor(ttl / 10) || undefined });
        try {
            if (token !== null) await limited(db.call("SET", [name, data, "IFTOKEN", token, ...expiry]));
        } catch (error) {
            release(name, token);
            onError(error);
        }
        return data;
    }

    /** A synchronous key keeps the command in order with the caller's others. @template R @param {Args} args @param {(name: string) => Promise<R>} use */
    function withKey(args, use) {
        const name = key(...args);
        return name instanceof Promise ? name.then(use) : use(name);
    }

    /** @param {Args} args */
    async function get(...args) {
        return serializer.deserialize(await withKey(args, (name) => fetch(name, args)));
    }

    return Object.assign(get, { invalidate: async (/** @type {Args} */ ...args) => void (await withKey(args, (name) => db.del(name))) });
}

exports.cached = cached;
