// Executes transactions, and records them so that they can be sent again or from another process. Not part of the public interface.
"use strict";
const { Command } = require("ioredis");
const { isUnsupported } = require("./protocol.cjs");

/** @import { ChainableCommander, Redis } from "ioredis" */
/** @typedef {[name: string, args: import("./protocol.cjs").Word[]]} RecordedCommand */

/** A cluster can be upgraded, and permissions can change, while a client runs. */
const PROBE_INTERVAL_MS = 60_000;
/** @type {WeakMap<Redis, { isSupported: boolean, expires: number }>} */
const atomicSupport = new WeakMap();

class WatchConflict extends Error {}

/** @param {Redis} db */
async function supportsAtomic(db) {
    const known = atomicSupport.get(db);
    if (known && performance.now() < known.expires) return known.isSupported;
    const isSupported = await db.call("ATOMIC").then(() => true, (error) => (isUnsupported(error) ? false : Promise.reject(error)));
    atomicSupport.set(db, { isSupported, expires: performance.now() + PROBE_INTERVAL_MS });
    return isSupported;
}

/** A transaction for a handler to fill. @param {Redis} db @returns {ChainableCommander} */
function startRecording(db) {
    return Object.assign(db.multi(), {
        exec() {
            throw new TypeError("do not execute this transaction: it is committed when the handler returns");
        },
    });
}

/** The commands after MULTI. @param {any} transaction @returns {RecordedCommand[]} */
function recorded(transaction) {
    return transaction._queue.slice(1).map((/** @type {any} */ { name, args, callback, resolve }) => {
        if (callback) resolve("QUEUED");
        // The node may not have loaded a script of `defineCommand`.
        const script = name === "evalsha" && transaction._shaToScript[args[0]];
        return script ? ["eval", [script.lua, ...args.slice(1)]] : [name, args];
    });
}

/** Adds recorded commands, whose keys already have the client's `keyPrefix`. @param {ChainableCommander} transaction @param {RecordedCommand[]} commands */
function replay(transaction, commands) {
    for (const [name, args] of commands) /** @type {any} */ (transaction).sendCommand(new Command(name, args));
    return transaction;
}

/** Executes a transaction and returns its replies. Throws the first error among them. @param {ChainableCommander} transaction */
async function commit(transaction) {
    const replies = await execute(transaction);
    const failed = replies.find(([error]) => error);
    if (failed) throw failed[0];
    return replies.map(([, reply]) => reply);
}

/** Executes a transaction. If it is aborted, throws the cause. @param {ChainableCommander} transaction */
async function execute(transaction) {
    const replies = await transaction.exec().catch((error) => Promise.reject(error.previousErrors?.[0] ?? error));
    if (replies === null) throw new WatchConflict("the transaction was aborted, because a watched key has changed");
    return replies;
}

exports.PROBE_INTERVAL_MS = PROBE_INTERVAL_MS;
exports.WatchConflict = WatchConflict;
exports.supportsAtomic = supportsAtomic;
exports.startRecording = startRecording;
exports.recorded = recorded;
exports.replay = replay;
exports.commit = commit;
exports.execute = execute;
