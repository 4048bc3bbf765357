// The nodes that a client knows, and the choice among them for all its connections. Not part of the public interface.
"use strict";
const { addressKey, parseClusterNodes } = require("./addresses.cjs");
const { isClosed, isReply } = require("./protocol.cjs");
const { StallDetector, sideConnection } = require("./stall_detector.cjs");
const { endsWithin } = require("./timing.cjs");

/** @import { Redis } from "ioredis" */
/** @import { Address } from "./addresses.cjs" */

/** After this time, a given address that has failed is preferred to the discovered ones again. */
const FAILURE_MEMORY_MS = 60_000;
const DISCOVERY_TIMEOUT_MS = 2000;

/** @typedef {{ discovered: Address[], ids: Set<string> }} Discovery What a client has learned about its cluster. */

/**
 * The discoveries of this process, by given address, and those of the worker whose child it is. A child's given addresses may have failed.
 * They are on `process`, because the worker command may be from another copy of the package than the application.
 * @type {{ own: Map<string, Discovery>, inherited: Map<string, Discovery> }}
 */
const discoveries = (/** @type {any} */ (process)[Symbol.for("quorate.discoveries")] ??= { own: new Map(), inherited: new Map() });

/** With `announce-mode standalone`, a node lists its cluster only for the second command. @param {Redis} db */
function listNodes(db) {
    return db.call("CLUSTER", "NODES").catch((error) => (isReply(error, /^ERR /) ? db.call("QUORATE", "STATUS", "NODES") : Promise.reject(error)));
}

class Nodes {
    #given;
    /** @type {Address[]} */
    #discovered = [];
    /** @type {Set<string>} The IDs of the discovered nodes. */
    #ids = new Set();
    /** @type {Map<string, number>} The time of the last failure, by address. */
    #failures = new Map();
    /** @type {WeakSet<Redis>} The connections that were established, and whose node has not failed since. */
    #healthy = new WeakSet();
    #detector = new StallDetector(this);

    /** @param {Address[]} given */
    constructor(given) {
        this.#given = given;
    }

    /** In a child process, starts with the nodes that the worker has discovered. */
    inherit() {
        const known = this.#given.map((address) => discoveries.inherited.get(addressKey(address))).find(Boolean);
        if (known) [this.#discovered, this.#ids] = [known.discovered.filter((address) => !this.#isGiven(address)), known.ids];
    }

    get hasSeveral() {
        return this.#given.length + this.#discovered.length > 1;
    }

    /** Makes a new connection and its duplicates move to another node when theirs fails. @param {Redis} db @returns {any} */
    follow(db) {
        const { disconnect, duplicate } = db;
        db.duplicate = (override) => this.follow(/** @type {Redis} */ (duplicate.call(db, override)));
        db.disconnect = (reconnect) => {
            // This is how ioredis acts on `reconnectOnError`.
            if (reconnect) this.markFailed(db);
            disconnect.call(db, reconnect);
        };
        const connector = db["connector"];
        const connect = connector.connect.bind(connector);
        connector.connect = (/** @type {unknown} */ onError) => (this.#isDiscovered(db.options) ? this.#verify(db).then(() => connect(onError)) : connect(onError));
        this.#detector.watch(db);
        // ioredis reads the address from its options for each attempt. Failures reach the caller through the commands.
        return db.on("error", () => {}).on("ready", () => this.#healthy.add(db)).on("reconnecting", () => {
            // One broken connection is no reason to bypass a proxy.
            const staysWithGiven = this.#healthy.has(db) && this.#isGiven(db.options);
            this.markFailed(db);
            Object.assign(db.options, this.choose(staysWithGiven));
        });
    }

    /** @param {Redis} db */
    markFailed(db) {
        this.#healthy.delete(db);
        this.#failures.set(addressKey(db.options), performance.now());
    }

    /** The address whose last failure is the oldest. */
    choose(onlyGiven = false) {
        const failedAt = (/** @type {Address} */ address) => this.#failures.get(addressKey(address)) ?? -Infinity;
        const best = (/** @type {Address[]} */ addresses) => addresses.reduce((a, b) => (failedAt(b) < failedAt(a) ? b : a));
        const given = best(this.#given);
        return onlyGiven || failedAt(given) < performance.now() - FAILURE_MEMORY_MS ? given : best([given, ...this.#discovered]);
    }

    /** Learns the other nodes now, and after each reconnection of `db`. @param {Redis} db */
    async discover(db) {
        await this.#ask(db);
        db.on("ready", () => {
            // By now, `db` may be in a transaction or have subscriptions.
            const side = sideConnection(db);
            this.#ask(side).then(() => side.disconnect());
        });
    }

    /** After an error, such as NOPERM, the known addresses stay. @param {Redis} db */
    async #ask(db) {
        const asked = listNodes(db).then((reply) => {
            const listed = parseClusterNodes(String(reply), db.stream.remoteAddress ?? "")
                .filter(({ isSource }) => !(isSource && this.#isGiven(db.options)));
            const discovery = { discovered: listed.map(({ address }) => address), ids: new Set(listed.map(({ id }) => id)) };
            if (listed.length > 0) for (const address of this.#given) discoveries.own.set(addressKey(address), discovery);

            const others = listed.filter(({ address }) => !this.#isGiven(address));
            if (others.length > 0) [this.#discovered, this.#ids] = [others.map(({ address }) => address), new Set(others.map(({ id }) => id))];
        });
        await endsWithin(asked, DISCOVERY_TIMEOUT_MS).catch(() => {});
    }

    /** Skips the discovered addresses at which no node of this cluster replies. Behind NAT, they can belong to other servers. @param {Redis} db */
    async #verify(db) {
        while (this.#isDiscovered(db.options)) {
            const side = sideConnection(db);
            const id = listNodes(side).then((reply) => /^(\S+) \S+ myself/m.exec(String(reply))?.[1], () => undefined);
            const isKnown = (await endsWithin(id, Math.max(db.options.connectTimeout ?? 0, DISCOVERY_TIMEOUT_MS))) && this.#ids.has((await id) ?? "");
            side.disconnect();
            if (isClosed(db)) throw new Error("Connection is closed.");
            if (isKnown) return;
            this.markFailed(db);
            Object.assign(db.options, this.choose());
        }
    }

    /** @param {Partial<Address>} address */
    #isDiscovered(address) {
        return this.#discovered.some((discovered) => addressKey(discovered) === addressKey(address));
    }

    /** @param {Partial<Address>} address */
    #isGiven(address) {
        return this.#given.some((given) => addressKey(given) === addressKey(address));
    }
}

exports.Nodes = Nodes;
exports.discoveries = discoveries;
