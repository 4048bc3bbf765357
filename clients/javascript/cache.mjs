// Caches the results of a function. A cache lease lets one caller compute a missing value while the others wait.
import { Buffer } from "node:buffer";
import { Backoff, optionWords } from "./protocol.mjs";
import { json } from "./serializers.mjs";

/**
 * @template {unknown[]} Args
 * @typedef {object} CacheOptions
 * @property {(...args: Args) => string} key
 * @property {number} ttl A value lasts this long, less a random part of up to 10 %.
 * @property {number} [lease] The time that one caller has to compute a value. The default is 10 s.
 * @property {number} [stale] In this last part of a value's life, one caller refreshes it while the others still get it.
 * @property {import("./serializers.mjs").Serializer} [serializer]
 * @property {(error: unknown) => void} [onError] Gets the errors that the caller does not: a failed refresh, or a value that was not stored.
 */

/**
 * Returns a caching version of `load`. Its `invalidate` deletes a value, and keeps a computation that has already started from storing one.
 * @template {unknown[]} Args
 * @template T
 * @param {import("ioredis").Redis} db @param {(...args: Args) => T | Promise<T>} load @param {CacheOptions<Args>} options
 * @returns {((...args: Args) => Promise<T>) & { invalidate(...args: Args): Promise<void> }}
 */
export function cached(db, load, { key, ttl, lease = 10_000, stale = 0, serializer = json, onError = console.error }) {
    if (!(lease > 0 && stale >= 0 && stale < ttl * 0.9)) throw new RangeError("ttl and lease must be positive, and stale must be less than 90 % of ttl");

    /** @param {string} name */
    async function isFresh(name) {
        const left = stale > 0 ? await db.pttl(name) : -1;
        return left === -1 || left >= stale;
    }

    /**
     * Polls for a value or for the lease, because BLOCK would stall the shared connection. Returns neither if other callers have held the
     * lease for twice its duration.
     * @param {string} name @returns {Promise<[Buffer | null, number | null]>}
     */
    async function wait(name) {
        const [deadline, backoff] = [performance.now() + 2 * lease, new Backoff(10, 250)];
        for (;;) {
            const [data, token] = /** @type {any} */ (await db.callBuffer("GETLEASE", [name, lease, ...optionWords({ STALE: stale || undefined })]));
            if (data !== null || token !== null || performance.now() >= deadline) return [data, token];
            await backoff.pause(deadline);
        }
    }

    /** @param {string} name @param {Args} args */
    async function refresh(name, args) {
        const [old, token] = await wait(name);
        if (old !== null && token === null) return old;
        let data;
        try {
            data = Buffer.from(serializer.serialize(await load(...args)));
        } catch (error) {
            if (token !== null) await db.call("RELEASE", name, token).catch(() => {});
            if (old === null) throw error;
            onError(error);
            return old;
        }
        const expiry = optionWords({ PX: ttl, JITTER: Math.floor(ttl / 10) || undefined });
        if (token !== null) await db.call("SET", [name, data, "IFTOKEN", token, ...expiry]).catch(onError);
        return data;
    }

    /** @param {Args} args */
    async function get(...args) {
        const name = key(...args);
        const data = await db.getBuffer(name);
        return serializer.deserialize(data !== null && (await isFresh(name)) ? data : await refresh(name, args));
    }

    return Object.assign(get, { invalidate: async (/** @type {Args} */ ...args) => void (await db.del(key(...args))) });
}
