// Encodes the result or the error of a handler, for the server and for the parent process. Not part of the public interface.
"use strict";
const { load } = require("./modules.cjs");
const { inspect, types } = load("node:util");
const { PermanentError, RetryAfter } = require("./errors.cjs");
const { withNullPlaceholders } = require("./placeholder.cjs");
const { isError, optionWords } = require("./protocol.cjs");

/** @typedef {{ name: string, reason: string, trace: string, isPermanent: boolean, delay: number | undefined }} Failure */

const RESULT_BYTES_MAX = 1 << 20;
const REASON_LENGTH_MAX = 1000;
const TRACE_BYTES_MAX = 16 << 10;
const CAUSES_MAX = 5;
const DELAY_MS_MAX = 366 * 86_400_000;

/** @param {import("./serializers.cjs").Serializer} serializer @param {unknown} result */
function encodeResult(serializer, result) {
    let encoded;
    try {
        encoded = withNullPlaceholders(() => serializer.serialize(result)) ?? "";
        if (types.isPromise(encoded)) throw new TypeError("a serializer must be synchronous");
    } catch (error) {
        throw new PermanentError(`the result cannot be serialized: ${error}`, { cause: error });
    }
    if (!Buffer.isBuffer(encoded)) encoded = String(encoded);
    if (Buffer.byteLength(encoded) > RESULT_BYTES_MAX) throw new PermanentError("the result of a job has at most 1 MiB");
    return encoded;
}

/** A handler can throw any value, even one without a string form. @param {unknown} error */
function reasonOf(error) {
    try {
        return String(isError(error) ? error.message || error.name : error).slice(0, REASON_LENGTH_MAX);
    } catch {
        return inspect(error).slice(0, REASON_LENGTH_MAX);
    }
}

/** The stacks of an error and its causes. Other properties are left out, because they may contain credentials. @param {unknown} error */
function traceOf(error) {
    const stacks = [];
    for (let each = error; isError(each) && stacks.length < CAUSES_MAX; each = each.cause) {
        // A long message must leave room for the frames.
        const [stack, reason] = [String(each.stack ?? each.name), reasonOf(each)];
        stacks.push(reason.length < REASON_LENGTH_MAX ? stack : stack.replace(each.message, () => `${reason}…`));
    }
    return Buffer.from(stacks.join("\nCaused by: ")).toString("utf8", 0, TRACE_BYTES_MAX).replace(/\uFFFD$/, "");
}

/** @param {unknown} error @returns {Failure} */
const describeFailure = (error) => ({
    name: isError(error) ? String(error.name) : "Error",
    reason: reasonOf(error),
    trace: traceOf(error),
    isPermanent: error instanceof PermanentError,
    delay: error instanceof RetryAfter ? Math.min(Math.max(Math.ceil(error.delay) || 0, 0), DELAY_MS_MAX) : undefined,
});

/** @param {Failure} failure @returns {Error} */
function restoreFailure({ name, reason, trace, isPermanent, delay }) {
    const error = isPermanent ? new PermanentError(reason) : delay === undefined ? new Error(reason) : new RetryAfter(delay, reason);
    return Object.assign(error, { name, stack: trace });
}

/** The options of RELEASE for a failed attempt. @param {unknown} error @param {boolean} withTrace */
function failureWords(error, withTrace) {
    const { reason, trace, isPermanent, delay } = describeFailure(error);
    return [isPermanent ? "FATAL" : "FAIL", ...optionWords({ DELAY: delay, REASON: reason, TRACE: (withTrace && trace) || undefined })];
}

exports.encodeResult = encodeResult;
exports.reasonOf = reasonOf;
exports.describeFailure = describeFailure;
exports.restoreFailure = restoreFailure;
exports.failureWords = failureWords;
