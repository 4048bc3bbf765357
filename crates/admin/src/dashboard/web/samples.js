// Keeps the last hour of each node's per-second samples.

/** @import { Cluster, SampleTable } from "./cluster.js" */
/**
 * @typedef {Record<string, number>} Sample
 * @typedef {{ samples: Sample[], skewMs: number, isLoading: boolean }} History
 */

import { request } from "./api.js";

const HOUR_MS = 3600_000;
/** A smaller difference between two clocks cannot be told from the age of a report. */
const SKEW_MIN_MS = 2000;
/** An hour of samples takes four requests. */
const REQUESTS_MAX = 6;

/** @type {Map<number, History>} */
const histories = new Map();

/** @param {SampleTable} table @returns {Sample[]} */
function parse(table) {
    return table.rows.map((row) => Object.fromEntries(table.fields.map((name, at) => [name, row[at]])));
}

/** @param {History} history */
function lastTime(history) {
    return history.samples.at(-1)?.at ?? 0;
}

/** Fetches the samples that precede a node's report. @param {number} id @param {History} history @param {number} until */
async function backfill(id, history, until) {
    history.isLoading = true;
    try {
        for (let step = 0; step < REQUESTS_MAX && lastTime(history) < until; step++) {
            history.samples.push(...parse(await request("GET", `samples?node=${id}&since=${lastTime(history)}`, "")));
        }
    } catch {
        // The next report starts another attempt.
    }
    history.isLoading = false;
}

/** Adds the samples in the reports. @param {Cluster} cluster @param {() => void} onLoaded is called when earlier samples have arrived */
export function recordSamples(cluster, onLoaded) {
    for (const id of histories.keys()) if (!cluster.nodes.some((node) => node.id === id)) histories.delete(id);
    for (const { id, report, report_age_ms } of cluster.nodes) {
        const history = histories.get(id) ?? { samples: [], skewMs: 0, isLoading: false };
        histories.set(id, history);
        if (!report || history.isLoading) continue;
        const skewMs = report.now_ms + (report_age_ms ?? 0) - cluster.now_ms;
        if (Math.abs(skewMs - history.skewMs) > SKEW_MIN_MS) history.skewMs = skewMs;
        // Samples from the future remain after a clock is set back.
        history.samples = history.samples.filter(({ at }) => at > report.now_ms - HOUR_MS && at < report.now_ms + HOUR_MS / 60);
        const [recent, last] = [parse(report.samples), lastTime(history)];
        if (recent.length > 0 && recent[0].at > last) backfill(id, history, recent[0].at).then(onLoaded);
        else history.samples.push(...recent.filter(({ at }) => at > last));
    }
}

/** The times, on the clock of the node that serves the page, and the values of one field. @param {number} id @param {string} field */
export function series(id, field) {
    const { samples = [], skewMs = 0 } = histories.get(id) ?? {};
    return samples.map((sample) => /** @type {[number, number]} */ ([sample.at - skewMs, sample[field]]));
}

/** The newest value of a field in a report. @param {SampleTable} table @param {string} field */
export function latest(table, field) {
    return table.rows.at(-1)?.[table.fields.indexOf(field)] ?? 0;
}
