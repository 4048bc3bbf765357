export { RateLimiter };
export type Decision = {
    allowed: boolean;
    remaining: number;
    retryAfter: number;
    resetAfter: number;
};
/** @typedef {{ allowed: boolean, remaining: number, retryAfter: number, resetAfter: number }} Decision The times are multiples of 1,000. */
/** Allows `limit` requests per `period` for each key, and up to `burst` of them at once. */
declare class RateLimiter {
    #private;
    name: string;
    /**
     * @param {import("ioredis").Redis} db @param {string} name
     * @param {{ limit: number, period: number, burst?: number }} options `period` is a multiple of 1,000. `burst` defaults to `limit`.
     */
    constructor(db: import("ioredis").Redis, name: string, { limit, period, burst, ...unknown }: {
        limit: number;
        period: number;
        burst?: number;
    });
    /** Counts a request if it is allowed. @returns {Promise<Decision>} */
    hit(key?: string, { cost, ...unknown }?: {
        cost?: number | undefined;
    }): Promise<Decision>;
    /** Waits until a request is allowed, and counts it. Throws a TimeoutError after `timeout`. */
    wait(key?: string, { cost, timeout, ...unknown }?: {
        cost?: number | undefined;
        timeout?: number | undefined;
    }): Promise<void>;
}
