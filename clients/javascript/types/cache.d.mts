export type CacheOptions<Args extends unknown[]> = {
    key: (...args: Args) => string;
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
    serializer?: import("./serializers.mjs").Serializer;
    /**
     * Gets the errors that the caller does not: a failed refresh, or a value that was not stored.
     */
    onError?: (error: unknown) => void;
};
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
export declare function cached<Args extends unknown[], T>(db: import("ioredis").Redis, load: (...args: Args) => T | Promise<T>, { key, ttl, lease, stale, serializer, onError }: CacheOptions<Args>): ((...args: Args) => Promise<T>) & {
    invalidate(...args: Args): Promise<void>;
};
