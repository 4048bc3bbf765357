// The Keys page: a search with SCAN, and the value of one key.

/** @import { Content } from "./dom.js" */
/**
 * @typedef {{ name: string, type: string, length: number, value: any, ttl_ms: number, member_ttls_ms?: (number | null)[],
 *   member_ttls_error?: string, cursor?: string, is_cut?: boolean, cut: Record<string, number> }} Key
 *   `cut` has the full length of each truncated part of `value`, by its JSON pointer.
 * @typedef {{ name: string, cut: number | null, id: string | null, type: string, ttl_ms: number | string, bytes: number | string }} ListedKey
 *   A figure is an error text if the user lacks the permission for it.
 * @typedef {{ db: string, match: string, type: string, cursor: string, rows: Content[][] }} Search
 */

import { explain, forgetRefusals, get } from "./api.js";
import { button, code, find, make, note, onSubmit, table, update, valueOf } from "./dom.js";
import { bytes, duration, plural } from "./format.js";
import { queueLink } from "./queues.js";

/** One search continues until it has this many keys, or has made this many requests. Each request scans about 100 keys. */
const KEYS_WANTED = 50;
const REQUESTS_MAX = 200;

/** Readable names for the replies to TYPE that Redis's modules define. @type {Record<string, string>} */
const TYPE_NAMES = { "ReJSON-RL": "JSON", "MBbloom--": "Bloom filter", MBbloomCF: "cuckoo filter" };
const TYPES = ["string", "list", "set", "zset", "hash", "stream", ...Object.keys(TYPE_NAMES), "queue", "lock"];

/** @type {Search | null} */
let current = null;

/** Counts the requests for a value, so that a late answer does not replace a newer one. */
let shownRequest = 0;

/** @param {string} text @param {number | null | undefined} length The full length, if the text is truncated. */
function marked(text, length) {
    return length ? `${text}… (the start of ${bytes(length)})` : text;
}

/** @param {Key} key @param {[string, string[]]} entry @param {number} at */
function streamRow({ cut }, [id, fields], at) {
    const words = fields.map((text, field) => marked(text, cut[`/${at}/1/${field}`]));
    const all = cut[`/${at}/1`];
    return [code(id), code(words.join(" ") + (all ? ` … (the first ${fields.length / 2} of ${all / 2} fields)` : ""))];
}

/** @param {(string | number | null)[]} info The reply to BF.INFO or CF.INFO. */
function filterRows(info) {
    const rows = [];
    for (let at = 0; at < info.length; at += 2) {
        const [name, figure] = [String(info[at]), info[at + 1]];
        rows.push([name, name === "Size" ? bytes(Number(figure)) : String(figure ?? "none")]);
    }
    return rows;
}

/** The caption and the contents of one page of a key. @param {Key} key @param {string} cursor @returns {Element[]} */
function describe(key, cursor) {
    const { type, length, value } = key;
    if (type === "lock") {
        return [note(`lock, ${key.ttl_ms >= 0 ? `expires in ${duration(key.ttl_ms)}` : "no TTL"}; its fencing token is not shown`)];
    }
    if (type === "string") {
        const range = cursor === key.cursor ? "" : `; bytes ${Number(cursor) + 1} to ${Number(key.cursor) || length} are shown`;
        return [note(`string, ${plural(length, "byte")}${range}`), make("pre", {}, value)];
    }
    if (type === "ReJSON-RL") {
        return [note(key.is_cut ? "JSON, shown in part; JSON.GET with a path reads the rest" : "JSON"), make("pre", {}, value)];
    }
    if (type === "MBbloom--" || type === "MBbloomCF") {
        return [note(`${TYPE_NAMES[type]}; a filter does not store its items`), table([], filterRows(value))];
    }
    if (type === "stream") {
        const rows = /** @type {[string, string[]][]} */ (value).map((entry, at) => streamRow(key, entry, at));
        return [note(`stream, ${length} entries; ${rows.length} shown, newest first, without consumer groups and producers`), table([], rows)];
    }
    const step = type === "hash" || type === "zset" ? 2 : 1;
    const cells = /** @type {string[]} */ (value).map((text, at) => code(marked(text, key.cut[`/${at}`])));
    const rows = [];
    for (let at = 0; at < cells.length; at += step) {
        const ttl = key.member_ttls_ms?.[at / step];
        rows.push([...cells.slice(at, at + step), ttl === null ? "TTL unknown" : ttl !== undefined && ttl >= 0 ? `expires in ${duration(ttl)}` : ""]);
    }
    const ttls = key.member_ttls_error ? `; their TTLs are not: ${key.member_ttls_error}` : "";
    return [note(`${type}, ${plural(length, "element")}; ${rows.length} shown${ttls}`), table([], rows)];
}

/** @param {string} db @param {ListedKey} listed @param {string[]} cursors Those of all pages up to the wanted one. */
async function showKey(db, listed, cursors = ["0"]) {
    const [request, cursor] = [++shownRequest, cursors.at(-1) ?? "0"];
    const turns = cursors.length > 1 ? [button("Previous page", "previous", () => showKey(db, listed, cursors.slice(0, -1)))] : [];
    let shown;
    try {
        /** @type {Key} */
        const key = await get(`key?db=${db}&name=${listed.id}&cursor=${cursor}`);
        const next = key.cursor ?? "0";
        shown = describe(key, cursor);
        if (next !== "0") turns.push(button("Next page", "next", () => showKey(db, listed, [...cursors, next])));
    } catch (error) {
        shown = [explain(error, "this key")];
    }
    if (request !== shownRequest) return;
    const place = find("#key");
    const pager = turns.length ? note(`Page ${cursors.length}`, ...turns.flatMap((turn) => [" ", turn])) : "";
    place.hidden = false;
    place.replaceChildren(make("h2", {}, code(marked(listed.name, listed.cut))), pager, ...shown);
    place.scrollIntoView({ block: "nearest" });
}

/** @param {string} db @param {ListedKey} key */
function row(db, key) {
    const name = code(marked(key.name, key.cut) || "(empty name)");
    if (key.id === null) return [name, "unknown", "unknown", "unknown"];
    return [
        key.type === "queue" ? make("a", { href: queueLink(db, key.id) }, name) : button(name, "link", () => showKey(db, key)),
        TYPE_NAMES[key.type] ?? key.type,
        typeof key.ttl_ms !== "number" ? "unknown" : key.ttl_ms > 0 ? duration(key.ttl_ms) : "none",
        typeof key.bytes === "number" ? bytes(key.bytes) : "unknown",
    ];
}

/** @param {Search} search */
async function scan(search) {
    const { db, match, type, rows } = search;
    find("#more").hidden = true;
    try {
        const wanted = rows.length + KEYS_WANTED;
        for (let step = 0; rows.length < wanted && step < REQUESTS_MAX && (step === 0 || search.cursor !== "0"); step++) {
            /** @type {{ cursor: string, keys: ListedKey[] }} */
            const found = await get(`keys?db=${db}&cursor=${search.cursor}&match=${match}&type=${type}`);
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
    shownRequest++;
    const [db, match, type] = ["#db", "#match", "#key-type"].map((field) => encodeURIComponent(valueOf(field)));
    current = { db, match, type, cursor: "0", rows: [] };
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
    find("#key-type").append(...TYPES.map((type) => make("option", { value: type }, TYPE_NAMES[type] ?? type)));
    onSubmit("#search", search);
    find("#more").addEventListener("click", () => current && scan(current));
}
