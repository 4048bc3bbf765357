// Checks of the arguments of public functions. Not part of the public interface.
"use strict";
const { load } = require("./modules.cjs");
const { types } = load("node:util");

/** @type {Set<string>} */
const warned = new Set();

/** Warns once per process of each of these options. @param {string} owner @param {object} unknown */
function warnUnknown(owner, unknown) {
    for (const name of Object.keys(unknown)) {
        const message = `${owner} ignores the unknown option ${name}`;
        if (!warned.has(message)) process.emitWarning(message, "QuorateWarning");
        warned.add(message);
    }
}

/** A call of a generator function returns without running its body, which would look like success. @param {unknown} handler */
function checkHandler(handler) {
    if (typeof handler !== "function" || types.isGeneratorFunction(handler)) throw new TypeError("a handler must be a function, and not a generator");
}

/** A wrapper can hide a generator function from `checkHandler`. @template T @param {T} returned */
function checkReturned(returned) {
    if (types.isGeneratorObject(returned)) throw new TypeError("the handler has returned a generator, whose code has not run");
    return returned;
}

/**
 * ioredis sends any value as text. "[object Object]" would name no job, or the same job each time.
 * An object with a string form of its own, such as a Buffer or the ID of another database, is valid.
 * @template T @param {string} name @param {T} value
 */
function checkText(name, value) {
    const isMissing = value === undefined || value === null;
    const hasNoText = typeof value === "function" || Array.isArray(value) || (typeof value === "object" && String(value).startsWith("[object "));
    if (isMissing || hasNoText) throw new TypeError(`${name} must be a string: await a promise, and use the uid of a job or a handle`);
    return value;
}

/** @param {number | undefined} timeLimit */
function checkTimeLimit(timeLimit) {
    if (timeLimit !== undefined && !(timeLimit > 0)) throw new RangeError("timeLimit must be positive");
}

exports.warnUnknown = warnUnknown;
exports.checkHandler = checkHandler;
exports.checkReturned = checkReturned;
exports.checkText = checkText;
exports.checkTimeLimit = checkTimeLimit;
