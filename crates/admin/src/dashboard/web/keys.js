// The Keys page: a search with SCAN, and the value of one key.

/** @import { Content } from "./dom.js" */
/**
 * @typedef {{ name: string, type: string, length: number, value: any, ttl_ms: number, member_ttls_ms?: number[],
 *   member_ttls_error?: string }} Key
 * @typedef {{ name: string, id: string, type: string, ttl_ms: number | string, bytes: number | string }} ListedKey
 *   A figure is an error text if the user lacks the permission for it.
 * @typedef {{ db: string, match: string, cursor: string, rows: Content[][] }} Search
 */

import { explain, forgetRefusals, get } from "./api.js";
import { button, code, find, make, note, onSubmit, table, update, valueOf } from "./dom.js";
import { bytes, duration, plural } from "./format.js";
import { queueLink } from "./queues.js";

/** One search continues until it has this many keys, or has made this many requests. Each request scans about 100 keys. */
const KEYS_WANTED = 50;
const REQUESTS_MAX = 200;
/** The bytes that the node sends of a string. */
const STRING_BYTES_MAX = 4096;

/** @type {Search | null} */
let current = null;

/** The caption and the contents of a key. @param {Key} key @returns {Element[]} */
function describe(key) {
    const { type, length, value } = key;
    if (type === "lock") {
        return [note(`lock, ${key.ttl_ms >= 0 ? `expires in ${duration(key.ttl_ms)}` : "no TTL"}; its fencing token is not shown`)];
    }
    if (type === "string") {
        return [note(`string, ${plural(length, "byte")}${length > STRING_BYTES_MAX ? `; the first ${STRING_BYTES_MAX} are shown` : ""}`), make("pre", {}, value)];
    }
    if (type === "stream") {
        const rows = value.map((/** @type {[string, string[]]} */ [id, fields]) => [code(id), code(fields.join(" "))]);
        return [note(`stream, ${length} entries; the newest ${rows.length} are shown, consumer groups and producers are not`), table([], rows)];
    }
    const step = type === "hash" || type === "zset" ? 2 : 1;
    const rows = [];
    for (let at = 0; at < value.length; at += step) {
        const ttl = key.member_ttls_ms?.[at / step] ?? -1;
        rows.push([...value.slice(at, at + step).map(String).map(code), ttl >= 0 ? `expires in ${duration(ttl)}` : ""]);
    }
    const ttls = key.member_ttls_error ? `; their TTLs are not: ${key.member_ttls_error}` : "";
    return [note(`${type}, ${plural(length, "element")}; ${rows.length} shown${ttls}`), table([], rows)];
}

/** @param {string} db @param {ListedKey} listed */
async function showKey(db, listed) {
    const shown = await get(`key?db=${db}&name=${listed.id}`).then(describe).catch((error) => [explain(error, "this key")]);
    const place = find("#key");
    place.hidden = false;
    place.replaceChildren(make("h2", {}, code(listed.name)), ...shown);
    place.scrollIntoView({ block: "nearest" });
}

/** @param {string} db @param {ListedKey} key */
function row(db, key) {
    const name = code(key.name || "(empty name)");
    return [
        key.type === "queue" ? make("a", { href: queueLink(db, key.id) }, name) : button(name, "link", () => showKey(db, key)),
        key.type,
        typeof key.ttl_ms !== "number" ? "unknown" : key.ttl_ms > 0 ? duration(key.ttl_ms) : "none",
        typeof key.bytes === "number" ? bytes(key.bytes) : "unknown",
    ];
}

/** @param {Search} search */
async function scan(search) {
    const { db, match, rows } = search;
    find("#more").hidden = true;
    try {
        const wanted = rows.length + KEYS_WANTED;
        for (let step = 0; rows.length < wanted && step < REQUESTS_MAX && (step === 0 || search.cursor !== "0"); step++) {
            /** @type {{ cursor: string, keys: ListedKey[] }} */
            const found = await get(`keys?db=${db}&cursor=${search.cursor}&match=${match}`);
            if (search !== current) return;
            search.cursor = found.cursor;
            rows.push(...found.keys.map((key) => row(db, key)));
        }
        find("#key-list").replaceChildren(rows.length ? table(["Key", "Type", "#TTL", "#Memory"], rows) : "");
        update(find("#keys-note"), note(plural(rows.length, "key") + (search.cursor === "0" ? "" : ", and there may be more")));
        find("#more").hidden = search.cursor === "0";
    } catch (error) {
        if (search === current) update(find("#keys-note"), explain(error, "keys"));
    }
}

/** Searches for the pattern in the form. */
function search() {
    forgetRefusals();
    current = { db: encodeURIComponent(valueOf("#db")), match: encodeURIComponent(valueOf("#match")), cursor: "0", rows: [] };
    find("#key-list").replaceChildren();
    find("#key").replaceChildren();
    find("#key").hidden = true;
    update(find("#keys-note"), note("Searching…"));
    scan(current);
}

/** Replaces the results that the previous user has seen. */
export function repeatSearch() {
    if (current) search();
}

export function startKeys() {
    onSubmit("#search", search);
    find("#more").addEventListener("click", () => current && scan(current));
}
