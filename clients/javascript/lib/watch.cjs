// Keeps a handler's transaction from being executed without its WATCH. Not part of the public interface.
"use strict";
const { load } = require("./modules.cjs");
const { Command } = load("ioredis");

/** @import { ChainableCommander, Redis } from "ioredis" */
/** @typedef {{ socket?: unknown, first: number, last: number }} Watch The socket of the first WATCH, and the times of the first and the last. */

/** @type {WeakMap<Redis, Watch | undefined>} */
const watches = new WeakMap();

/** Starts to observe a client, because ioredis does not record WATCH. @param {Redis} db */
function trackWatch(db) {
    if (watches.has(db)) return;
    watches.set(db, undefined);
    const { sendCommand } = db;
    db.sendCommand = (command, ...rest) => {
        const current = watches.get(db);
        if (current) {
            if (/^(exec|discard|unwatch|reset)$/i.test(command.name)) watches.set(db, undefined);
            else if (/^watch$/i.test(command.name)) current.last = performance.now();
        } else if (/^watch$/i.test(command.name)) {
            const [watch, { toWritable }] = [/** @type {Watch} */ ({ first: performance.now(), last: performance.now() }), command];
            watches.set(db, watch);
            command.toWritable = (socket) => {
                watch.socket = db.stream;
                return toWritable.call(command, socket);
            };
        }
        return sendCommand.call(db, command, ...rest);
    };
}

/** The WATCH that the next transaction of a client relies on. @param {Redis} db */
const currentWatch = (db) => watches.get(db);

/**
 * Starts a transaction whose EXEC becomes DISCARD on any other socket than that of `watch`.
 * @param {Redis} db @param {Watch} [watch] @returns {ChainableCommander}
 */
function multiAfter(db, watch) {
    const transaction = /** @type {any} */ (db.multi());
    if (!watch) return transaction;
    const { sendCommand } = transaction;
    transaction.sendCommand = (/** @type {import("ioredis").Command} */ command) => {
        if (command.name === "exec") {
            command.toWritable = (socket) => {
                const isWatched = db.stream === watch.socket;
                if (!isWatched) command.resolve = () => command.reject(Object.assign(new Error("the connection broke after WATCH"), { name: "AbortError" }));
                return new Command(isWatched ? "exec" : "discard").toWritable(socket);
            };
        }
        return sendCommand.call(transaction, command);
    };
    return transaction;
}

exports.trackWatch = trackWatch;
exports.currentWatch = currentWatch;
exports.multiAfter = multiAfter;
