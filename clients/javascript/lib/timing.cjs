// Backoff and timeouts. Not part of the public interface.
"use strict";
const { load } = require("./modules.cjs");
const { performance: loopClock } = load("node:perf_hooks");
const { clearTimeout, setImmediate, setTimeout } = load("node:timers");
const { setTimeout: sleep } = load("node:timers/promises");

/** Exponential backoff with jitter. */
class Backoff {
    #next;
    #longest;

    /** @param {number} first @param {number} longest */
    constructor(first, longest) {
        this.#next = first;
        this.#longest = longest;
    }

    /** Waits, but not beyond `deadline`, a time of `performance.now()`. */
    async pause(deadline = Infinity) {
        await sleep(Math.max(0, Math.min(this.#next * (0.5 + Math.random() / 2), deadline - performance.now())));
        this.#next = Math.min(this.#next * 2, this.#longest);
    }
}

/**
 * Returns whether `promise` is fulfilled within `ms`, and throws if it is rejected by then. Times beyond the range of a timer have no limit.
 * @param {Promise<unknown>} promise @param {number} ms @returns {Promise<boolean>}
 */
function endsWithin(promise, ms) {
    return new Promise((resolve, reject) => {
        // After a blocked event loop, timers run before the replies that have arrived meanwhile are read.
        const timer = ms < 2 ** 31 ? setTimeout(() => setImmediate(resolve, false), Math.max(ms, 0)) : undefined;
        promise.then(() => resolve(true), reject).finally(() => clearTimeout(timer));
    });
}

/**
 * Call it when a request is sent. The returned function gives a time that is not after the arrival of the reply, which may have waited in the
 * socket while the event loop was busy.
 */
function trackArrival() {
    const { active } = loopClock.eventLoopUtilization();
    return () => performance.now() - (loopClock.eventLoopUtilization().active - active);
}

exports.Backoff = Backoff;
exports.endsWithin = endsWithin;
exports.trackArrival = trackArrival;
