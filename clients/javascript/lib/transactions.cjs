// Executes transactions, also from recorded commands. Not part of the public interface.
"use strict";
const { load } = require("./modules.cjs");
const { Command } = load("ioredis");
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
exports.replay = replay;
exports.commit = commit;
exports.execute = execute;
