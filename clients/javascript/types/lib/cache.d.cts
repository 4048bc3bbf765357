export { cached };
export type LeaseReply = [data: Buffer | null, token: number | null];
export type CacheOptions<Args extends unknown[]> = {
    key: (...args: Args) => string | Promise<string>;
    /**
     * A value lasts this long, less a random part of up to 10 %.
     */
    ttl: number;
    /**
     * The time that one caller has to compute a value. The default is 10 s.
     */
    lease?: number;
    /**
     * In this last part of a value's life, one caller refreshes it while the others still get it.
     */
    stale?: number;
    /**
     * Calls the function directly while the database is unavailable or out of memory. `invalidate` still throws.
     */
    failOpen?: boolean;
    serializer?: import("./serializers.cjs").Serializer;
    /**
     * Gets the errors that the caller does not: a failed refresh, or a value that was not stored.
     */
    onError?: (error: unknown) => void;
};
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
declare function cached<Args extends unknown[], T>(db: import("ioredis").Redis, load: (...args: Args) => T | Promise<T>, { key, ttl, lease, stale, failOpen, serializer, onError, ...unknown }: CacheOptions<Args>): ((...args: Args) => Promise<T>) & {
    invalidate(...args: Args): Promise<void>;
};
