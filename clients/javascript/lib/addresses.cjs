// Parses the addresses of nodes. Not part of the public interface.
"use strict";
const { load } = require("./modules.cjs");
const { unescape } = load("node:querystring");

/** @typedef {{ host: string, port: number }} Address */

/** It does not quote the address, which may contain a password. */
const MALFORMED = "the address of a node has the form host:port or redis[s]://user:password@host:port/database";

/** @param {{ host?: string, port?: number }} address */
const addressKey = ({ host, port }) => `${host}:${port}`;

/** @param {string} host */
const isLoopback = (host) => /^(localhost$|(::ffff:)?127\.|::1?$|0\.0\.0\.0$)/.test(host);

/** @param {string} node @returns {Address} */
function parseHost(node) {
    const [, bracketed, plain, port] = /^(?:\[([^\]]+)\]|([^:/@[\]]+))(?::(\d{1,5}))?$/.exec(node) ?? [];
    if (!(bracketed ?? plain) || Number(port) > 65_535) throw new TypeError(MALFORMED);
    return { host: bracketed ?? plain, port: Number(port ?? 6379) };
}

/** Returns the addresses, and the settings of the URLs among them, which apply to all nodes. @param {(string | URL)[]} nodes */
function parseNodes(nodes) {
    /** @type {{ isTls?: boolean, username?: string, password?: string, db?: number }} */
    const settings = {};
    /** @type {Record<string, string>} */
    const unknown = {};
    /** @template {keyof typeof settings} K @param {K} name @param {(typeof settings)[K]} value */
    function set(name, value) {
        if ((settings[name] ??= value) !== value) throw new TypeError("the URLs must agree in their scheme, user, password and database");
    }
    const addresses = nodes.map((node) => {
        if (!node) throw new TypeError(MALFORMED);
        if (!/^rediss?:\/\//i.test(String(node))) return parseHost(String(node));
        if (!URL.canParse(String(node))) throw new TypeError(MALFORMED);
        const url = new URL(node);
        const { db = url.pathname.slice(1), ...others } = Object.fromEntries(url.searchParams);
        if (!/^\d*$/.test(db)) throw new TypeError(MALFORMED);
        Object.assign(unknown, others);
        set("isTls", url.protocol === "rediss:");
        if (url.username) set("username", unescape(url.username));
        if (url.password) set("password", unescape(url.password));
        if (db) set("db", Number(db));
        return parseHost(url.host);
    });
    return { addresses, settings, unknown };
}

/**
 * The nodes in a reply to CLUSTER NODES. A loopback address from a remote node would name another server, and is left out.
 * @param {string} reply @param {string} source The IP address that has sent the reply.
 */
function parseClusterNodes(reply, source) {
    return [...reply.matchAll(/^(\S+) \[?(\S+?)\]?:(\d+)@\S* (\S+)/gm)]
        .map(([, id, host, port, flags]) => ({ id, address: { host, port: Number(port) }, isSource: flags.includes("myself") }))
        .filter(({ address }) => address.port > 0 && (isLoopback(source) || !isLoopback(address.host)));
}

exports.addressKey = addressKey;
exports.parseNodes = parseNodes;
exports.parseClusterNodes = parseClusterNodes;
