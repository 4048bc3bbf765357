// A client that knows several nodes, and moves to another one when its node fails.
"use strict";
const { load } = require("./modules.cjs");
const { Redis } = load("ioredis");
const { parseNodes } = require("./addresses.cjs");
const { announceToChild } = require("./definitions.cjs");
const { Nodes } = require("./nodes.cjs");
const { warnUnknown } = require("./options.cjs");
const { isReply, isUnavailable } = require("./protocol.cjs");
const { Quorate } = require("./quorate.cjs");

/** @typedef {import("ioredis").RedisOptions} RedisOptions */

/** @type {RedisOptions} */
const DEFAULTS = {
    connectTimeout: 2000,
    // Above the server's `write-timeout`.
    socketTimeout: 10_000,
    retryStrategy: (attempt) => Math.min(10 * 2 ** attempt, 1000) * (0.5 + Math.random() / 2),
    reconnectOnError: isUnavailable,
};
const KNOWN_OPTIONS = new Set([
    ...Object.keys({ ...Redis["defaultOptions"], ...DEFAULTS }),
    ...["Connector", "blockingTimeout", "commandTimeout", "himportFieldsets", "monitor", "path", "scripts", "showFriendlyErrorStack", "tls"],
]);

/**
 * Returns a client with idempotent retries.
 * @param {string | URL | (string | URL)[]} nodes Each is `host:port`, `redis://user:password@host:port/database`, or `rediss://…` for TLS.
 * @param {Omit<RedisOptions, "host" | "port" | "path" | "keyPrefix"> & { discover?: boolean }} [options] The options of ioredis. Unless
 *     `discover` is false, the client learns the other nodes of the cluster, and uses them when the given ones fail.
 * @returns {Promise<Quorate>}
 */
async function connect(nodes, { discover = true, ...options } = {}) {
    const { addresses, settings: { isTls, ...settings }, unknown } = parseNodes([nodes].flat());
    if (addresses.length === 0) throw new TypeError("connect needs the address of at least one node");
    if ("keyPrefix" in options) throw new TypeError("keyPrefix is not supported, because ioredis does not know the keys of Quorate's commands");
    warnUnknown("the URL of connect", unknown);
    warnUnknown("connect", Object.fromEntries(Object.entries(options).filter(([name]) => !KNOWN_OPTIONS.has(name))));
    if (isTls) options.tls ||= {};

    const known = new Nodes(addresses);
    if (discover) known.inherit();
    /** @type {Error | undefined} */
    let cause;
    class Client extends Quorate {
        /** @param {any} all */
        constructor(all) {
            super(all);
            known.follow(this);
            this.on("error", (error) => (cause = error));
        }
    }
    for (let attempt = 1; ; attempt++) {
        try {
            const db = await Client.open({ ...DEFAULTS, ...options, ...settings, ...known.choose() });
            announceToChild(db);
            if (discover) await known.discover(db);
            return db;
        } catch (/** @type {any} */ error) {
            if (attempt < addresses.length && isReply(error, /^(CLUSTERDOWN|UNKNOWN|LOADING) /)) continue;
            // The error of ioredis does not say why the connection failed, for example because of a certificate.
            if (cause && error.name !== "ReplyError" && error !== cause) error.cause ??= cause;
            throw error;
        }
    }
}

exports.connect = connect;
