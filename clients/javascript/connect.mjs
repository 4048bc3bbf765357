// A client that knows several nodes, and moves to the next one when its node fails.
import { isUnavailable } from "./protocol.mjs";
import { Quorate } from "./quorate.mjs";

/** @typedef {import("ioredis").RedisOptions} RedisOptions */

/** @type {RedisOptions} */
const DEFAULTS = {
    connectTimeout: 2000,
    // Above the server's `write-timeout`.
    socketTimeout: 10_000,
    retryStrategy: (attempt) => Math.min(10 * 2 ** attempt, 1000) * (0.5 + Math.random() / 2),
    reconnectOnError: isUnavailable,
};

/** @param {string} node */
function parse(node) {
    const [, bracketed, plain, port] = /^(?:\[([^\]]+)\]|([^:/@[\]]+))(?::(\d{1,5}))?$/.exec(node) ?? [];
    if (!(bracketed ?? plain) || Number(port) > 65_535) throw new TypeError("the address of a node has the form host:port");
    return { host: bracketed ?? plain, port: Number(port ?? 6379) };
}

/**
 * Returns a client with idempotent retries for the nodes at these addresses (`host:port`).
 * @param {string | string[]} nodes
 * @param {Omit<RedisOptions, "host" | "port" | "path" | "keyPrefix">} [options] The options of ioredis.
 * @returns {Promise<Quorate>}
 */
export async function connect(nodes, options = {}) {
    const addresses = [nodes].flat().map(parse);
    if (addresses.length === 0) throw new TypeError("connect needs the address of at least one node");
    if ("keyPrefix" in options) throw new TypeError("keyPrefix is not supported, because ioredis does not know the keys of Quorate's commands");

    /** @template {import("ioredis").Redis<any>} T @param {T} db */
    function followNodes(db) {
        // ioredis reads the address from its options for each attempt. Failures reach the caller through the commands.
        db.on("error", () => {}).on("reconnecting", () => {
            const at = addresses.findIndex(({ host, port }) => host === db.options.host && port === db.options.port);
            Object.assign(db.options, addresses[(at + 1) % addresses.length]);
        });
        return db;
    }

    class Client extends Quorate {
        /** @param {any} all */
        constructor(all) {
            super(all);
            followNodes(this);
        }

        /** @override @param {any} [override] @returns {any} */
        duplicate(override) {
            return followNodes(super.duplicate(override));
        }
    }
    return Client.open({ ...DEFAULTS, ...options, ...addresses[0] });
}
