// The callers of one client that wait for one lock take turns on one connection. Not part of the public interface.
"use strict";
const { BLOCK_MS, BlockingConnection } = require("./blocking_connection.cjs");
const { TimeoutError } = require("./errors.cjs");
const { isClosed, isReply, isTransportError } = require("./protocol.cjs");
const { mapPerClient } = require("./shared.cjs");
const { Backoff, endsWithin } = require("./timing.cjs");

/** @import { Redis } from "ioredis" */

/** A waiter throws a transport error after this many in a row. */
const FAILURES_MAX = 3;
/** @type {(db: Redis) => Map<string, { connection: BlockingConnection, turns: Set<() => void> }>} */
const waitersOf = mapPerClient();

/** Returns the token. @param {Redis} db @param {string} name @param {number} ttl @param {number} deadline @returns {Promise<unknown>} */
async function waitForLock(db, name, ttl, deadline) {
    const all = waitersOf(db);
    const { connection, turns } = all.get(name) ?? { connection: new BlockingConnection(db), turns: new Set() };
    all.set(name, { connection, turns });
    let begin = () => {};
    const turn = new Promise((resolve) => turns.add((begin = () => resolve(undefined))));
    try {
        const hasTurn = turns.size === 1 || (await endsWithin(turn, deadline - performance.now()));
        while (hasTurn && performance.now() < deadline) {
            if (isClosed(db)) throw new Error("Connection is closed.");
            const token = await request(connection, name, ttl, deadline);
            if (token !== null) return token;
        }
        throw new TimeoutError(`another client holds the lock ${name}`);
    } finally {
        turns.delete(begin);
        const [first] = turns;
        if (first) first();
        else if (all.delete(name)) connection.close();
    }
}

/**
 * With ONCE, a token whose reply is lost arrives with the retry. Otherwise nobody would release that lock.
 * @param {BlockingConnection} connection @param {string} name @param {number} ttl @param {number} deadline
 */
async function request(connection, name, ttl, deadline) {
    const [block, backoff] = [Math.ceil(Math.max(1, Math.min(BLOCK_MS, deadline - performance.now()))), new Backoff(50, 1000)];
    for (let failures = 1; ; failures++) {
        try {
            return await connection.sendOnce("LOCK", [name, ttl, "BLOCK", block]);
        } catch (error) {
            if (isReply(error, /^UNBLOCKED force/)) return null;
            if (!isTransportError(error) || failures === FAILURES_MAX || performance.now() >= deadline) {
                connection.close();
                throw error;
            }
        }
        await backoff.pause(deadline);
    }
}

exports.waitForLock = waitForLock;
