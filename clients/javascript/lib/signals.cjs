// One pair of signal listeners for all workers of the process. Not part of the public interface.
"use strict";

/** @type {Set<() => void>} */
const waiters = new Set();
const wakeAll = () => waiters.forEach((wake) => wake());

/** Waits for SIGTERM, SIGINT or `other`. Once nothing waits, the signals have their usual effect again. @param {Promise<unknown>} other */
async function untilSignal(other) {
    let wake = () => {};
    if (waiters.size === 0) process.on("SIGTERM", wakeAll).on("SIGINT", wakeAll);
    await Promise.race([other, new Promise((resolve) => waiters.add((wake = () => resolve(undefined))))]);
    waiters.delete(wake);
    if (waiters.size === 0) process.off("SIGTERM", wakeAll).off("SIGINT", wakeAll);
}

exports.untilSignal = untilSignal;
