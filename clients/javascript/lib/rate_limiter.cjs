// A rate limiter that all processes share. It uses the generic cell rate algorithm of CL.THROTTLE.
"use strict";
const { load } = require("./modules.cjs");
const { setTimeout: sleep } = load("node:timers/promises");
const { TimeoutError } = require("./errors.cjs");
const { warnUnknown } = require("./options.cjs");

/** @typedef {{ allowed: boolean, remaining: number, retryAfter: number, resetAfter: number }} Decision The times are multiples of 1,000. */

/** Allows `limit` requests per `period` for each key, and up to `burst` of them at once. */
class RateLimiter {
    #db;
    #limit;
    #period;
    #burst;

    /**
     * @param {import("ioredis").Redis} db @param {string} name
     * @param {{ limit: number, period: number, burst?: number }} options `period` is a multiple of 1,000. `burst` defaults to `limit`.
     */
    constructor(db, name, { limit, period, burst = limit, ...unknown }) {
        warnUnknown("RateLimiter", unknown);
        if (![limit, period / 1000, burst].every((number) => Number.isInteger(number) && number > 0)) {
            throw new RangeError("limit and burst must be positive integers, and period a multiple of 1000");
        }
        this.name = name;
        this.#db = db;
        this.#limit = limit;
        this.#period = period;
        this.#burst = burst;
    }

    /** Counts a request if it is allowed. @returns {Promise<Decision>} */
    async hit(key = "", { cost = 1, ...unknown } = {}) {
        warnUnknown("RateLimiter.hit", unknown);
        if (!(cost >= 0 && cost <= this.#burst)) throw new RangeError(`the cost must be between 0 and the burst of ${this.#burst}`);
        const reply = await this.#db.call("CL.THROTTLE", `${this.name}:${key}`, this.#burst - 1, this.#limit, this.#period / 1000, cost);
        const [limited, , remaining, retryAfter, resetAfter] = /** @type {unknown[]} */ (reply).map(Number);
        return { allowed: !limited, remaining, retryAfter: Math.max(retryAfter, 0) * 1000, resetAfter: resetAfter * 1000 };
    }

    /** Waits until a request is allowed, and counts it. Throws a TimeoutError after `timeout`. */
    async wait(key = "", { cost = 1, timeout = Infinity, ...unknown } = {}) {
        warnUnknown("RateLimiter.wait", unknown);
        const deadline = performance.now() + timeout;
        for (;;) {
            const { allowed, remaining, retryAfter } = await this.hit(key, { cost });
            if (allowed) return;
            const left = deadline - performance.now();
            if (left <= 0) throw new TimeoutError(`the rate limit ${this.name} is exhausted`);
            // `retryAfter` is too coarse for rates above one per second. Timers cannot exceed 2^31 ms.
            await sleep(Math.min(((cost - remaining) * this.#period) / this.#limit, Math.max(retryAfter, 1000), left, 2 ** 30));
        }
    }
}

exports.RateLimiter = RateLimiter;
