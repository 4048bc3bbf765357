// The panel of the regions of both kinds, and the details of a standby region. Each is hidden in a cluster without them.

/** @import { Cluster } from "./cluster.js" */
/**
 * @typedef {{ name: string, role: string, state: string, "lag-ms": number, "backlog-bytes": number, "clock-offset-ms": number | null,
 *   conflicts: number, nodes?: number }} ActiveRegion
 */

import { get, oneAtATime } from "./api.js";
import { badge, find, table, toned, update } from "./dom.js";
import { bytes, count, duration } from "./format.js";

/** The lag at which the alert QuorateStandbyLags fires. */
const LAG_MAX_MS = 30_000;
/** How long to wait before asking again after an error or an empty reply. Each request is a client connection. */
const RETRY_MS = 20_000;
/** @type {Record<string, string>} */
const STATE_TONES = { self: "faint", connected: "good", unreachable: "bad" };

/** @param {number | null} figure @param {(figure: number) => string} format */
function orUnknown(figure, format) {
    return typeof figure === "number" ? format(figure) : toned("unknown", "warn");
}

/** @param {number | null} ms */
function lag(ms) {
    return ms !== null && ms >= LAG_MAX_MS ? toned(duration(ms), "bad") : orUnknown(ms, duration);
}

/** @param {Cluster} cluster */
export function showStandbyRegions({ status: { regions = [] } }) {
    find("#regions").hidden = !regions.some((region) => region.role === "standby");
    const rows = regions.map((region) => [
        region.name,
        badge(region.role, region.role === "primary" ? "leader" : "faint"),
        toned(`${region.reachable} of ${region.nodes}`, region.reachable < region.nodes ? "bad" : ""),
        ...(region.role === "primary"
            ? ["", "", "", ""]
            : [lag(region.stored_ms), lag(region.applied_ms), orUnknown(region.at_risk, count), orUnknown(region.backlog_bytes, bytes)]),
    ]);
    const heads = ["Region", "Role", "#Nodes reachable", "#Stored lag (RPO)", "#Applied lag", "#Entries at risk", "#Backlog"];
    update(find("#regions > div"), table(heads, rows));
}

let nextAttempt = 0;

/** Makes the next load ask the node, whatever its last reply was. */
export function resetActiveRegions() {
    nextAttempt = 0;
}

export const loadActiveRegions = oneAtATime(async () => {
    if (performance.now() < nextAttempt) return;
    /** @type {ActiveRegion[]} */
    const regions = await get("regions").then((found) => found.regions, () => []);
    const wasShown = !find("#active-regions").hidden;
    nextAttempt = regions.length > 0 || wasShown ? 0 : performance.now() + RETRY_MS;
    find("#active-regions").hidden = regions.length === 0;
    const offset = (/** @type {number} */ ms) => (ms < 0 ? "−" : ms > 0 ? "+" : "") + duration(Math.abs(ms));
    const rows = regions.map((region) => [
        region.name,
        badge(region.role, region.role === "primary" ? "leader" : "faint"),
        badge(region.state, STATE_TONES[region.state] ?? "warn"),
        lag(region["lag-ms"]),
        orUnknown(region["backlog-bytes"], bytes),
        region.nodes === undefined ? orUnknown(region["clock-offset-ms"], offset) : "",
        orUnknown(region.conflicts, count),
    ]);
    update(find("#active-regions > div"), table(["Region", "Role", "State", "#Lag", "#Backlog", "#Clock offset", "#Conflicts lost"], rows));
});
