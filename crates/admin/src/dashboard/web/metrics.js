// The Metrics page: charts, leaders and outages, availability, and the slow log.

/** @import { Cluster } from "./cluster.js" */
/** @import { Line, Plot, Range, Unit } from "./chart.js" */
/** @typedef {{ title: string, unit: Unit, field: string, p50?: string }} Metric A latency has its p99 in `field`. */

import { explain, forgetRefusals, get } from "./api.js";
import { lastMinutes, showCharts, timeTicks } from "./chart.js";
import { badge, code, colour, find, make, note, table, toned, update, valueOf } from "./dom.js";
import { bytes, clock, duration, latency, short, utc } from "./format.js";
import { series } from "./samples.js";

const DAY_MS = 86_400_000;
/** @type {Record<string, number>} */
const WINDOWS = { day: DAY_MS, week: 7 * DAY_MS, month: 30 * DAY_MS };
const TARGETS = [99.9, 99.99, 99.999];

/** @type {Unit} */
const RATE = { format: (value) => `${short(value)}/s`, least: 1 };
/** @type {Unit} */
const LATENCY = { format: latency, least: 10 };

/** @satisfies {Record<string, Metric>} */
export const METRICS = {
    commands: { title: "Commands", unit: RATE, field: "commands" },
    errors: { title: "Error replies", unit: RATE, field: "errors" },
    writes: { title: "Write latency", unit: LATENCY, field: "write99", p50: "write50" },
    reads: { title: "Read latency", unit: LATENCY, field: "read99", p50: "read50" },
    memory: { title: "Memory (RSS)", unit: { format: bytes, isBinary: true, least: 1024 }, field: "memory" },
    clients: { title: "Client connections", unit: { format: short, least: 1 }, field: "clients" },
};

/** The plot of one node, or of all. @param {Cluster} cluster @param {Metric} metric @param {Range} range @param {number} only @returns {Plot} */
export function plotOf(cluster, { title, unit, field, p50 }, range, only = 0) {
    /** @type {(name: string, number: number, id: number, of: string) => Line} */
    const line = (name, number, id, of) => {
        // A second without commands has no latency.
        const values = series(id, of).filter(([, value]) => !p50 || value > 0);
        return { name, colour: colour(number), values };
    };
    if (only && p50) return { title, unit, range, lines: [line("p50", 0, only, p50), line("p99", 1, only, field)] };
    const lines = cluster.nodes.flatMap(({ id }, at) => (!only || id === only ? line(`node ${id}`, at, id, field) : []));
    return { title: p50 ? `${title}, p99` : title, unit, range, lines };
}

/** @param {Cluster} cluster @param {Range} range */
function timeline(cluster, range) {
    const width = find("#timeline").clientWidth;
    const x = (/** @type {number} */ at) => Math.min(width, Math.max(0, ((at - range.from) / (range.to - range.from)) * width));
    const parts = [make("line", { class: "grid", x1: 0, x2: width, y1: 34, y2: 34 })];
    const leaders = series(cluster.status.id, "leader").filter(([at]) => at >= range.from);
    const changes = leaders.filter(([, leader], at) => leader !== leaders[at - 1]?.[1]);
    changes.forEach(([from, leader], at) => {
        if (!leader) return;
        const [left, right] = [x(from), x(changes[at + 1]?.[0] ?? range.to)];
        const tone = colour(Math.max(0, cluster.nodes.findIndex((node) => node.id === leader)));
        const about = make("title", {}, `node ${leader}, from ${clock(from)}`);
        parts.push(make("rect", { class: `fill ${tone}`, x: left, y: 0, width: Math.max(1, right - left), height: 20 }, about));
        if (right - left > 56) parts.push(make("text", { class: "inverse", x: left + 5, y: 14 }, `node ${leader}`));
    });
    const outages = cluster.outages.filter(([start, lasted]) => start + lasted > range.from);
    for (const [start, lasted] of outages) {
        parts.push(make("rect", { class: "outage", x: x(start), y: 23, width: Math.max(3, x(start + lasted) - x(start)), height: 8 }));
    }
    for (const time of timeTicks(range, width)) {
        parts.push(make("text", { x: Math.min(Math.max(17, x(time)), width - 17), y: 48, "text-anchor": "middle" }, clock(time).slice(0, 5)));
    }
    const listed = outages.slice(-10).map(([start, lasted]) => badge(`${duration(lasted)} at ${clock(start)}`, "bad"));
    const summary = listed.length ? note(make("span", { class: "badges" }, "Latest outages:", ...listed)) : note("No outage in this time range.");
    return [make("svg", { height: 52, role: "img", "aria-label": "Leaders and outages over time" }, ...parts), summary];
}

/** @param {Cluster} cluster */
function availability(cluster) {
    const rows = cluster.status.downtime.map(({ window, watched_ms, down_ms }) => {
        // Rounded down, so that 99.99996 % is not shown as 100 %.
        const percent = Math.floor((watched_ms ? 1 - down_ms / watched_ms : 1) * 1e6) / 1e4;
        const budgets = TARGETS.map((target) => {
            const all = (1 - target / 100) * (WINDOWS[window] ?? 0);
            return down_ms > all ? toned("exceeded", "bad") : `${duration(all - down_ms)} left`;
        });
        return [`Last ${window}`, `${percent} %`, down_ms ? duration(down_ms) : "none", duration(watched_ms), ...budgets];
    });
    return table(["Window", "#Availability", "#Downtime", "#Observed", ...TARGETS.map((target) => `#Error budget at ${target} %`)], rows);
}

export async function loadSlowLog() {
    try {
        /** @type {{ slow: [number, number, number, string[], string, string][] }} */
        const { slow } = await get("slow");
        const rows = slow.map(([, at, us, words, client, name]) => [utc(at * 1000), latency(us), name || client, code(words.join(" "))]);
        const empty = note("No command has exceeded slowlog-log-slower-than.");
        update(find("#slow"), rows.length ? table(["Time", "#Duration", "*Client", "*Command"], rows) : empty);
    } catch (error) {
        update(find("#slow"), explain(error, "the slow log"));
    }
}

/** @param {Cluster} cluster */
export function showMetrics(cluster) {
    const choices = cluster.nodes.map(({ id }) => make("option", { value: id }, `Node ${id}`));
    update(find("#chart-node"), make("option", { value: "" }, "All nodes"), ...choices);
    const range = lastMinutes(cluster.now_ms, Number(valueOf("#chart-span")));
    update(find("#chart-note"), `Each point is the peak of ${range.stepMs / 1000} seconds. Times are local.`);
    showCharts(find("#charts"), Object.values(METRICS).map((metric) => plotOf(cluster, metric, range, Number(valueOf("#chart-node")))));
    update(find("#timeline"), ...timeline(cluster, range));
    update(find("#available"), availability(cluster));
}

/** @param {() => void} redraw */
export function startMetrics(redraw) {
    find("#chart-node").addEventListener("change", redraw);
    find("#chart-span").addEventListener("change", redraw);
    find("#refresh-slow").addEventListener("click", () => {
        forgetRefusals();
        loadSlowLog();
    });
}
