// Conversions between JavaScript and the server's commands, replies and errors. Not part of the public interface.
"use strict";
const { load } = require("./modules.cjs");
const { types } = load("node:util");
const { Command } = load("ioredis");

/** @typedef {string | number | Buffer} Word */

/** The most jobs that one command accepts. */
const BATCH_JOBS_MAX = 1000;
/** A worker starts a job only within this time after a reply has shown that its queue is not paused. */
const START_WITHIN_MS = 100;
/** `pause` waits this long, so that those starts have happened when it returns. The difference allows for the delay of the reply. */
const PAUSE_MS = 250;

/** The name and the value of each option that is defined. @param {Record<string, Word | undefined>} values @returns {Word[]} */
const optionWords = (values) => Object.entries(values).flatMap(([name, value]) => (value === undefined ? [] : [name, value]));

/** A flat array of names and values as an object. @param {any} reply @returns {Record<string, any>} */
function asObject(reply) {
    if (!Array.isArray(reply)) return reply;
    return Object.fromEntries(Array.from({ length: reply.length / 2 }, (_, at) => [String(reply[2 * at]), reply[2 * at + 1]]));
}

/**
 * `db.callBuffer` loses the name of its command with `enableAutoPipelining`.
 * @param {import("ioredis").Redis} db @param {string} name @param {Word[]} args @returns {Promise<unknown>}
 */
const callBuffer = async (db, name, args) => (db.options.enableAutoPipelining ? db.sendCommand(new Command(name, args)) : db.callBuffer(name, args));

/** Under Jest, the errors of Node.js itself are no instances of the global Error. @param {unknown} error @returns {error is Error} */
const isError = (error) => error instanceof Error || types.isNativeError(error);

/**
 * Whether an error reply matches, or the cause of an aborted transaction. Only a script gives the cause UNKNOWN.
 * @param {unknown} error @param {RegExp} pattern
 */
const isReply = (error, pattern) => isError(error) && error.name === "ReplyError" && pattern.test(error.message.replace(/^EXECABORT [^:]*: (?!UNKNOWN)/, ""));

/** The last error is that of RELEASE if the queue has been deleted. @param {unknown} error */
const isStaleToken = (error) => isReply(error, /^(NOCLAIM|ERR only a job is released)/);

/** Whether the cluster version or the user's permissions exclude the command. @param {unknown} error */
const isUnsupported = (error) => isReply(error, /^(NOPERM|ERR unknown command|ERR .*cluster version)/);

/** Whether the cluster has refused a write for a condition that passes, such as a full queue. @param {unknown} error */
const isRefusal = (error) => isReply(error, /^(OVERLOADED|OOM|NOREPLICAS|MISCONF|TRYAGAIN) /);

/** Whether the node cannot serve the client now, although another node or a later attempt may. @param {unknown} error */
const isUnavailable = (error) =>
    isReply(error, /^(CLUSTERDOWN|UNKNOWN|LOADING|UNBLOCKED force unblock) /) ||
    (isError(error) && ["MaxRetriesPerRequestError", "AbortError"].includes(error.name));

/** Whether the error says nothing about the command itself. The command may have been executed. @param {unknown} error */
const isTransportError = (error) =>
    isUnavailable(error) ||
    isReply(error, /^(FORGOTTEN|UNBLOCKED|ERR max number of clients|ERR the command was (carried out|already executed))/) ||
    (isError(error) && ("syscall" in error || /^(Connection is closed|Command timed out|Stream isn't writeable|All sentinels)/.test(error.message)));

/** ioredis never reaches the status "end" if it is disconnected between two connection attempts. @param {import("ioredis").Redis} db */
const isClosed = (db) => db.status === "end" || db["manuallyClosing"] === true;

exports.BATCH_JOBS_MAX = BATCH_JOBS_MAX;
exports.START_WITHIN_MS = START_WITHIN_MS;
exports.PAUSE_MS = PAUSE_MS;
exports.optionWords = optionWords;
exports.asObject = asObject;
exports.callBuffer = callBuffer;
exports.isError = isError;
exports.isReply = isReply;
exports.isStaleToken = isStaleToken;
exports.isUnsupported = isUnsupported;
exports.isRefusal = isRefusal;
exports.isUnavailable = isUnavailable;
exports.isTransportError = isTransportError;
exports.isClosed = isClosed;
