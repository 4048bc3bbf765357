// @ts-check
"use strict";

/**
 * @typedef {{ id: number, addr: string, http: string, role: string, zone: string, lag: number | null, reachable: boolean | null }} Member
 * @typedef {{ window: string, watched_ms: number, down_ms: number }} Downtime
 * @typedef {{ id: number, addr: string, version: string, uptime_ms: number, not_ready: string | null, term: number, leader: number | null,
 *   failures_to_spare: number | null, downtime: Downtime[], warnings: string[], members: Member[] }} Status
 * @typedef {Record<string, number>} Sample
 */

const HOUR_MS = 3600 * 1000;
const DAY_MS = 24 * HOUR_MS;
/** @type {Record<string, number>} */
const WINDOWS = { day: DAY_MS, week: 7 * DAY_MS, month: 30 * DAY_MS };
/** The time ranges of the charts. The shortest one that covers all samples is used. */
const SPANS = [5, 15, 60].map((minutes) => minutes * 60_000);
/** The number of points in a chart. */
const POINTS = 360;
const WIDTH = 360;
const HEIGHT = 110;

/** @type {Sample[]} */
let samples = [];
/** @type {[number, number][]} */
let outages = [];
let span = HOUR_MS;

/** @template {Element} [T=HTMLElement] @param {string} selector @returns {T} */
function find(selector) {
    const found = document.querySelector(selector);
    if (!found) throw new Error(`the page lacks ${selector}`);
    return /** @type {T} */ (found);
}

/**
 * Creates an element with attributes and children. Strings become text nodes, never HTML.
 * @param {string} name @param {Record<string, string | number>} attributes @param {(Node | string)[]} children
 */
function make(name, attributes = {}, ...children) {
    const isDrawing = ["svg", "path", "rect", "line", "text", "title", "g"].includes(name);
    const element = isDrawing ? document.createElementNS("http://www.w3.org/2000/svg", name) : document.createElement(name);
    for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, String(value));
    element.append(...children);
    return element;
}

/** @param {Element} table @param {string[]} heads @param {(Node | string)[][]} rows */
function fill(table, heads, rows) {
    const head = make("tr", {}, ...heads.map((text) => make("th", { scope: "col" }, text)));
    const body = rows.map((cells) => make("tr", {}, ...cells.map((cell) => make("td", {}, cell))));
    table.replaceChildren(make("thead", {}, head), make("tbody", {}, ...body));
}

/** @param {number} ms */
function time(ms) {
    if (ms < 1000) return `${Math.round(ms)} ms`;
    const units = /** @type {[number, string][]} */ ([[86400, "d"], [3600, "h"], [60, "min"]]);
    const [seconds, name] = units.find(([length]) => ms / 1000 >= length * 2) ?? [1, "s"];
    return `${(ms / 1000 / seconds).toFixed(seconds === 1 && ms < 60_000 ? 1 : 0)} ${name}`;
}

/** @param {number} number */
function short(number) {
    const units = /** @type {[number, string][]} */ ([[1e9, " G"], [1e6, " M"], [1e4, " k"]]);
    const [size, name] = units.find(([least]) => number >= least) ?? [1, " "];
    const shown = number / (name === " k" ? 1000 : size);
    return (Number.isInteger(shown) ? String(shown) : shown.toFixed(shown < 10 ? 1 : 0)) + name;
}

/** @param {string} path */
async function getJson(path) {
    const response = await fetch(path);
    const found = await response.json();
    if (!response.ok) throw new Error(found.error ?? response.statusText);
    return found;
}

/** @param {Status} status */
function showStatus(status) {
    const spare = status.failures_to_spare;
    const state = find("#state");
    state.className = status.not_ready === null && spare !== 0 ? "good" : "bad";
    const safety = spare === null ? "no quorum" : `${spare} more node${spare === 1 ? "" : "s"} may fail`;
    const ready = status.not_ready === null ? "is ready" : `is not ready: ${status.not_ready}`;
    state.textContent = `Node ${status.id} ${ready} · ${safety} · version ${status.version} · uptime ${time(status.uptime_ms)}`;
    find("#warnings").replaceChildren(...status.warnings.map((text) => make("li", {}, text)));
    const rows = status.members.map((member) => {
        const isUp = member.id === status.id || member.reachable;
        const health = isUp ? "up" : isUp === null ? "unknown" : "unreachable";
        return [
            member.id === status.id ? `${member.id} (this node)` : String(member.id),
            member.addr,
            member.role,
            make("span", { class: isUp === false ? "bad" : "good" }, health),
            member.lag === null ? "" : String(member.lag),
            member.zone,
        ];
    });
    fill(find("#members"), ["node", "address", "role", "state", "lag (entries)", "zone"], rows);
    const targets = [0.999, 0.9999, 0.99999];
    const windows = status.downtime.map((known) => {
        const available = known.watched_ms ? 1 - known.down_ms / known.watched_ms : 1;
        // Rounded down, so that 99.9996 % is not shown as 100 %.
        const percent = Math.floor(available * 1e6) / 1e4;
        const allowed = targets.map((target) => {
            const all = (1 - target) * (WINDOWS[known.window] ?? 0);
            const isSpent = known.down_ms > all;
            const rest = isSpent ? "exceeded" : `${time(all - known.down_ms)} left`;
            return make("span", { class: isSpent ? "bad" : "" }, `${time(all)}: ${rest}`);
        });
        return [`last ${known.window}`, `${percent} %`, time(known.down_ms), time(known.watched_ms), ...allowed];
    });
    const heads = targets.map((target) => `error budget at ${(target * 100).toFixed(3).replace(/0+$/, "")} %`);
    fill(find("#available"), ["window", "availability", "downtime", "observed", ...heads], windows);
}

/**
 * Divides the time range into equal buckets, and returns the maximum of each.
 * @param {string} field @param {number} now
 */
function points(field, now) {
    /** @type {(number | undefined)[]} */
    const parts = new Array(POINTS);
    for (const sample of samples) {
        const at = Math.floor(((sample.at - now) / span + 1) * POINTS);
        if (at >= 0 && at < POINTS) parts[at] = Math.max(parts[at] ?? 0, sample[field]);
    }
    return parts;
}

/** @param {string} title @param {(value: number) => string} unit @param {[string, string][]} fields @param {number} now */
function chart(title, unit, fields, now) {
    const lines = fields.map(([field]) => points(field, now));
    const top = Math.max(1e-9, ...lines.flat().map((value) => value ?? 0));
    const drawing = make("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT + 14}`, role: "img", "aria-label": title });
    drawing.append(make("line", { class: "axis", x1: 0, x2: WIDTH, y1: HEIGHT, y2: HEIGHT }));
    drawing.append(make("text", { x: 0, y: 10 }, unit(top)));
    drawing.append(make("text", { x: 0, y: HEIGHT + 12 }, `${time(span)} ago`));
    lines.forEach((line, number) => {
        let path = "";
        let isOpen = false;
        line.forEach((value, at) => {
            if (value === undefined) {
                // A single empty bucket is not a gap: buckets may be shorter than the sampling interval.
                isOpen &&= line[at + 1] !== undefined;
                return;
            }
            const y = HEIGHT - 2 - (value / top) * (HEIGHT - 18);
            path += `${isOpen ? "L" : "M"}${((at / POINTS) * WIDTH).toFixed(1)} ${y.toFixed(1)}`;
            isOpen = true;
        });
        drawing.append(make("path", { class: `line c${number}`, d: path }));
    });
    const last = samples.at(-1);
    const legend = fields.map(([field, name], number) =>
        make("span", { class: `l${number}` }, `${name} ${last ? unit(last[field]) : ""}`));
    return make("figure", { class: "chart" }, make("h3", {}, title), drawing, make("p", { class: "legend" }, ...legend));
}

/** @param {number} now */
function timeline(now) {
    const x = (/** @type {number} */ at) => Math.max(0, ((at - now) / span + 1) * 1000);
    const drawing = make("svg", { viewBox: "0 0 1000 42", role: "img", "aria-label": "leaders and outages" });
    let begin = 0;
    samples.forEach((sample, at) => {
        const next = samples[at + 1];
        if (next && next.leader === sample.leader) return;
        const from = x(samples[begin].at);
        const width = Math.max(1, x(next ? next.at : now) - from);
        if (sample.leader) {
            const name = `node ${sample.leader}`;
            drawing.append(make("rect", { class: sample.leader % 2 ? "led" : "led even", x: from, y: 14, width, height: 8 }, make("title", {}, name)));
            if (width > 50) drawing.append(make("text", { x: from, y: 10 }, name));
        }
        begin = at + 1;
    });
    for (const [start, lasted] of outages.filter(([start, lasted]) => start + lasted > now - span)) {
        const about = `unavailable for ${time(lasted)} at ${new Date(start).toLocaleTimeString()}`;
        const width = Math.max(3, x(start + lasted) - x(start));
        drawing.append(make("rect", { class: "outage", x: x(start), y: 24, width, height: 8 }, make("title", {}, about)));
    }
    find("#timeline").replaceChildren(drawing);
}

/** @param {number} now */
function draw(now) {
    const ms = (/** @type {number} */ us) => `${(us / 1000).toPrecision(2)} ms`;
    find("#span").textContent = `Last ${span / 60_000} minutes`;
    find("#charts").replaceChildren(
        chart("Commands per second", short, [["commands", "all"], ["errors", "errors"]], now),
        chart("Write latency", ms, [["write50", "p50"], ["write99", "p99"]], now),
        chart("Read latency", ms, [["read50", "p50"], ["read99", "p99"]], now),
        chart("Memory", (bytes) => `${short(bytes)}B`, [["memory", "RSS"]], now),
        chart("Clients", short, [["clients", "connected"]], now),
    );
    timeline(now);
}

async function poll() {
    try {
        showStatus(await getJson("/status"));
        const since = samples.at(-1)?.at ?? 0;
        const update = await getJson(`/dashboard/history?since=${since}`);
        for (const row of update.rows) {
            samples.push(Object.fromEntries(update.fields.map((/** @type {string} */ name, /** @type {number} */ at) => [name, row[at]])));
        }
        outages = update.outages;
        const now = samples.at(-1)?.at ?? Date.now();
        samples = samples.filter((sample) => sample.at > now - HOUR_MS);
        span = SPANS.find((length) => samples[0] && now - samples[0].at < length) ?? HOUR_MS;
        draw(now);
    } catch (error) {
        const state = find("#state");
        state.className = "bad";
        state.textContent = `This node is unreachable: ${error}`;
    }
    setTimeout(poll, 2000);
}

/** @param {string} selector @param {string} text */
function showNote(selector, text) {
    find(selector).classList.remove("bad");
    find(selector).textContent = text;
}

/** @param {string} selector @param {unknown} error */
function showError(selector, error) {
    showNote(selector, error instanceof Error ? error.message : String(error));
    find(selector).classList.add("bad");
}

async function showSlow() {
    try {
        const { slow } = await getJson("/dashboard/slow");
        const rows = slow.map((/** @type {[number, number, number, string[], string, string]} */ [, at, us, words, client, name]) => [
            new Date(at * 1000).toLocaleString(),
            time(us / 1000),
            words.join(" "),
            name || client,
        ]);
        fill(find("#slow"), ["time", "duration", "command", "client"], rows);
        showNote("#slow-note", rows.length ? "" : "no command exceeded slowlog-log-slower-than");
    } catch (error) {
        showError("#slow-note", error);
    }
}

let cursor = "0";
/** @type {Node[][]} */
let rows = [];

/** @param {boolean} isNew */
async function search(isNew) {
    if (isNew) [cursor, rows] = ["0", []];
    const db = encodeURIComponent(/** @type {HTMLInputElement} */ (find("#db")).value);
    const match = encodeURIComponent(/** @type {HTMLInputElement} */ (find("#match")).value);
    try {
        // Each request scans about 100 keys, and may return no match.
        for (let step = 0, wanted = rows.length + 50; rows.length < wanted && step < 200 && (step === 0 || cursor !== "0"); step++) {
            const found = await getJson(`/dashboard/keys?db=${db}&cursor=${cursor}&match=${match}`);
            cursor = found.cursor;
            for (const key of found.keys) {
                const open = make("button", { type: "button", class: "link" }, key.name);
                open.addEventListener("click", () => showKey(`/dashboard/key?db=${db}&name=${key.id}`));
                const left = typeof key.ttl_ms !== "number" ? "unknown" : key.ttl_ms > 0 ? time(key.ttl_ms) : "";
                // If the user lacks the permission, the field holds an error text instead of a number.
                const bytes = typeof key.bytes === "number" ? `${short(key.bytes)}B` : "unknown";
                rows.push([open, ...[key.type, left, bytes].map((text) => document.createTextNode(text))]);
            }
        }
        fill(find("#keys"), ["key", "type", "TTL", "memory"], rows);
        showNote("#keys-note", `${rows.length} key${rows.length === 1 ? "" : "s"}${cursor === "0" ? "" : ", and there may be more"}`);
        find("#more").hidden = cursor === "0";
    } catch (error) {
        showError("#keys-note", error);
    }
}

/**
 * The caption and the table for a reply of /dashboard/key.
 * @param {{ type: string, length: number, value: any, ttl_ms: number, counts: Record<string, number>,
 *   member_ttls_ms?: number[], member_ttls_error?: string }} key
 * @returns {{ note: string, heads: string[], cells: string[][] }}
 */
function describe(key) {
    const { type, length, value } = key;
    if (type === "lock") {
        const left = key.ttl_ms >= 0 ? `expires in ${time(key.ttl_ms)}` : "no TTL";
        return { note: `lock, ${left}; its fencing token is not shown`, heads: [], cells: [] };
    }
    if (type === "queue") {
        const counts = ["waiting", "delayed", "taken", "dead", "stuck"].map((state) => `${key.counts[state]} ${state}`);
        const heads = ["id", "state", "job", "tries", "group", "reason"];
        const cells = value.map((/** @type {Record<string, unknown>} */ job) => heads.map((name) => String(job[name])));
        const note = `queue${key.counts.paused ? " (paused)" : ""}, ${counts.join(", ")}; the first jobs of each state are shown`;
        return { note, heads, cells };
    }
    if (type === "string") return { note: `string, ${length} bytes${length > 4096 ? "; the first 4096 are shown" : ""}`, heads: [], cells: [[value]] };
    if (type === "stream") {
        const cells = value.map((/** @type {[string, string[]]} */ [id, fields]) => [id, fields.join(" ")]);
        return { note: `stream, ${length} entries; the newest ${cells.length} are shown, consumer groups and producers are not`, heads: [], cells };
    }
    const step = type === "hash" || type === "zset" ? 2 : 1;
    /** @type {string[][]} */
    const cells = [];
    for (let at = 0; at < value.length; at += step) {
        const ttl = key.member_ttls_ms?.[at / step] ?? -1;
        cells.push([...value.slice(at, at + step).map(String), ...(ttl >= 0 ? [`expires in ${time(ttl)}`] : [])]);
    }
    const ttls = key.member_ttls_error ? `; their TTLs are not: ${key.member_ttls_error}` : "";
    return { note: `${type}, ${length} elements; ${cells.length} are shown${ttls}`, heads: [], cells };
}

/** @param {string} path */
async function showKey(path) {
    const place = find("#key");
    place.hidden = false;
    try {
        const key = await getJson(path);
        const { note, heads, cells } = describe(key);
        find("#key h3").textContent = key.name;
        showNote("#key p", note);
        fill(find("#key table"), heads, cells);
    } catch (error) {
        find("#key h3").textContent = "";
        fill(find("#key table"), [], []);
        showError("#key p", error);
    }
    place.scrollIntoView({ block: "nearest" });
}

find("#show-slow").addEventListener("click", showSlow);
find("#more").addEventListener("click", () => search(false));
find("#search").addEventListener("submit", (event) => {
    event.preventDefault();
    search(true);
});
poll();
