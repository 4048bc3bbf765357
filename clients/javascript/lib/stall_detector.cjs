// Detects a stalled node once for all connections of a client. Not part of the public interface.
//
// It replaces the `socketTimeout` timer of ioredis, which also fires during a blocking command, and after the event loop was blocked.
// Time is counted in ticks of an interval, so a blocked event loop adds one tick. A node has stalled in either of two cases:
//
// - A reply is overdue by `socketTimeout`, after the time for which its command may block.
// - While a connection waits, the node does not answer PING on a separate connection. It answers that even without a quorum.
"use strict";
const { load } = require("./modules.cjs");
const { clearInterval, setInterval } = load("node:timers");
const ioredis = load("ioredis");
const { addressKey } = require("./addresses.cjs");

/** @import { Redis } from "ioredis" */

const TICKS_PER_TIMEOUT = 40;
/** Fractions of `socketTimeout`. By default, a client leaves a stalled node within 5 s, in time to renew a lock of 10 s. */
const [PING_AFTER, PING_TIMEOUT] = [0.15, 0.3];
/** The position of a blocking command's timeout, and its unit in milliseconds. */
const TIMEOUT_ARGUMENTS = new Map(Object.entries({
    blpop: [-1, 1000], brpop: [-1, 1000], brpoplpush: [-1, 1000], blmove: [-1, 1000], bzpopmin: [-1, 1000], bzpopmax: [-1, 1000],
    bzmove: [-1, 1000], blmpop: [0, 1000], bzmpop: [0, 1000], wait: [-1, 1], waitaof: [-1, 1], qwait: [1, 1],
}));
/** The position of the first option of the commands that accept BLOCK. */
const FIRST_OPTIONS = new Map(Object.entries({ xread: 0, xreadgroup: 3, xsub: 2, qpop: 2, lock: 2, getlease: 2 }));

/** The time for which the server may withhold the reply to a command. @param {{ name: unknown, args: unknown[] }} command @returns {number} */
function blockingTime({ name, args }) {
    const lower = (/** @type {unknown} */ word) => String(word).toLowerCase();
    const [command, time] = [lower(name), (/** @type {unknown} */ word) => Number(String(word)) || Infinity];
    if (command === "once") return blockingTime({ name: args[2], args: args.slice(3) });
    if (command === "quorate" && lower(args[1]) === "wait") return Infinity;
    const argument = TIMEOUT_ARGUMENTS.get(command);
    if (argument) return time(args.at(argument[0])) * argument[1];
    for (let at = FIRST_OPTIONS.get(command) ?? Infinity; at < args.length; at++) {
        if (lower(args[at]) === "block" && /^\d+$/.test(String(args[at + 1]))) return time(args[at + 1]);
    }
    return 0;
}

/** A connection to the node of `db` that does not reconnect. @param {Redis} db */
function sideConnection(db) {
    const timeouts = { connectTimeout: 0, disconnectTimeout: 0, socketTimeout: undefined, commandTimeout: undefined };
    const handshake = { enableReadyCheck: false, disableClientInfo: true, enableOfflineQueue: true, monitor: false, connectionName: undefined };
    return new ioredis.Redis(/** @type {{}} */ ({ ...db.options, ...timeouts, ...handshake, retryStrategy: null })).on("error", () => {});
}

/** Sends PING to one node at intervals. An error is an answer too. */
class Probe {
    /** @type {Redis | undefined} */
    #connection;
    #sinceSent = Infinity;
    #isAnswered = true;

    /** Returns how long the last PING has been unanswered. @param {Redis} db @param {number} elapsed @param {number} interval */
    tick(db, elapsed, interval) {
        this.#sinceSent += elapsed;
        if (!this.#isAnswered) return this.#sinceSent;
        if (this.#sinceSent < interval) return 0;
        [this.#sinceSent, this.#isAnswered] = [0, false];
        if (!this.#connection || this.#connection.status === "end") this.#connection = sideConnection(db);
        this.#connection.ping().catch(() => {}).then(() => (this.#isAnswered = true));
        return 0;
    }

    close() {
        this.#connection?.disconnect();
    }
}

/** @type {WeakSet<Redis>} */
const watched = new WeakSet();

class StallDetector {
    #nodes;
    /** @type {Map<Redis, { bytesRead: number, silence: number }>} The open connections. */
    #connections = new Map();
    /** @type {Map<string, Probe>} By address. */
    #probes = new Map();
    /** @type {NodeJS.Timeout | undefined} */
    #timer;
    #tickMs = Infinity;

    /** @param {{ hasSeveral: boolean, markFailed(db: Redis): void }} [nodes] Without it, the detector sends no PING. */
    constructor(nodes) {
        this.#nodes = nodes;
    }

    /** Watches a new connection, unless another detector does. @param {Redis} db */
    watch(db) {
        if (watched.has(db) || db.isCluster) return;
        watched.add(db);
        db["setSocketTimeout"] = () => {};
        db.on("connect", () => {
            this.#connections.set(db, { bytesRead: -1, silence: 0 });
            const tickMs = Math.min(Math.ceil((db.options.socketTimeout || Infinity) / TICKS_PER_TIMEOUT), 1000);
            if (tickMs >= this.#tickMs) return;
            clearInterval(this.#timer);
            [this.#tickMs, this.#timer] = [tickMs, setInterval(() => this.#tick(), tickMs).unref()];
        });
        db.on("close", () => {
            this.#connections.delete(db);
            if (this.#connections.size > 0) return;
            clearInterval(this.#timer);
            this.#tickMs = Infinity;
            this.#keepProbes(new Set());
        });
    }

    #tick() {
        const probed = new Set();
        for (const [db, state] of this.#connections) {
            const [oldest, timeout, key] = [db.commandQueue.peekFront(), db.options.socketTimeout, addressKey(db.options)];
            state.silence = oldest && db.stream.bytesRead === state.bytesRead ? state.silence + this.#tickMs : 0;
            state.bytesRead = oldest ? db.stream.bytesRead : -1;
            if (!oldest || !timeout || state.silence < timeout * PING_AFTER) continue;
            if (state.silence >= timeout + blockingTime(oldest.command)) this.#leave(key);
            else if (this.#nodes && !probed.has(key)) {
                const probe = this.#probes.get(key) ?? new Probe();
                this.#probes.set(key, probe);
                if (probe.tick(db, this.#tickMs, timeout * PING_AFTER) < timeout * (this.#nodes.hasSeveral ? PING_TIMEOUT : 1)) probed.add(key);
                else this.#leave(key);
            }
        }
        this.#keepProbes(probed);
    }

    /** @param {Set<string>} keys */
    #keepProbes(keys) {
        for (const [key, probe] of this.#probes) if (!keys.has(key) && this.#probes.delete(key)) probe.close();
    }

    /** Breaks all connections to a node. ioredis reconnects, and sends their commands again. @param {string} key */
    #leave(key) {
        for (const [db, state] of this.#connections) {
            if (addressKey(db.options) !== key) continue;
            state.silence = 0;
            this.#nodes?.markFailed(db);
            db.stream.destroy(new Error(`Socket timeout. The node at ${key} does not reply.`));
        }
    }
}

exports.StallDetector = StallDetector;
exports.sideConnection = sideConnection;
