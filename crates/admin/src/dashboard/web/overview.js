// The Overview page: the summary, the warnings, and the nodes by region and zone.

/** @import { Cluster, ClusterNode } from "./cluster.js" */

import { lastMinutes, showCharts } from "./chart.js";
import { nodeState, reports, shardState, sum, votersOf, warnings } from "./cluster.js";
import { badge, facts, find, make, note, update } from "./dom.js";
import { bytes, count, duration, plural, short } from "./format.js";
import { METRICS, plotOf } from "./metrics.js";
import { showStandbyRegions } from "./regions.js";
import { latest } from "./samples.js";
import { backupSummary, showStorage } from "./storage.js";

/** @typedef {[value: string, tone: string, detail: string]} Summary */

/** What a client of this node would experience. @param {Cluster} cluster @returns {Summary} */
function health(cluster) {
    const { status } = cluster;
    const lost = status.shards.filter((shard) => shardState(cluster, shard)[1] === "bad").length;
    const spare = status.failures_to_spare;
    if (lost > 0 && lost < status.shards.length) return ["Partly down", "bad", `${plural(lost, "shard")} unavailable`];
    if (lost > 0 || spare === null) return ["Unavailable", "bad", spare === null ? "no quorum" : "no leader"];
    if (status.writes_refused) return ["Read-only", "bad", "the disks are full"];
    if (status.not_ready !== null) return ["Not ready", "warn", `node ${status.id} is not ready`];
    const tolerance = spare === 0 ? "no node may fail" : `${plural(spare, "node")} may fail`;
    const hasProblem = warnings(cluster).length > 0 || cluster.nodes.some((node) => node.reachable === false);
    return hasProblem ? ["Degraded", "warn", tolerance] : ["Healthy", "good", tolerance];
}

/** @param {Cluster} cluster */
function tiles(cluster) {
    const [{ shards }, known] = [cluster.status, reports(cluster)];
    const down = cluster.nodes.filter((node) => node.reachable === false).length;
    const states = shards.map((shard) => shardState(cluster, shard)[1]);
    const [lost, weak] = ["bad", "warn"].map((tone) => states.filter((state) => state === tone).length);
    const moving = known.some((report) => report.slots_to_move > 0) ? "slots are moving" : "available";
    const commands = sum(known.map((report) => latest(report.samples, "commands")));
    /** @type {[string, ...Summary][]} */
    const all = [
        ["Cluster", ...health(cluster)],
        ["Nodes", `${cluster.nodes.length - down} of ${cluster.nodes.length}`, down ? "bad" : "", down ? `${down} unreachable` : "reachable"],
        ["Shards", `${shards.length - lost} of ${shards.length}`, lost ? "bad" : weak ? "warn" : "", weak ? `${weak} under-replicated` : moving],
        ["Keys", short(sum(shards.map((shard) => shard.keys))), "", `${bytes(sum(shards.map((shard) => shard.bytes)))} of data`],
        ["Commands", `${short(commands)}/s`, "", plural(sum(known.map((report) => report.clients)), "client")],
        ["Backups", ...backupSummary(cluster)],
    ];
    return all.map(([name, value, tone, detail]) =>
        make("div", { class: "tile" }, make("h2", {}, name), make("strong", { class: tone }, value), make("p", {}, detail)));
}

/** The role over all shards. A learner in shard 0 may be a voter in others. @param {Cluster} cluster @param {ClusterNode} node */
function roleOf(cluster, node) {
    if (["witness", "reader", "standby"].includes(node.role)) return node.role;
    const { shards } = cluster.status;
    const led = shards.filter((shard) => shard.leader === node.id).length;
    const voted = shards.filter((shard) => votersOf(cluster, shard).includes(node.id)).length;
    if (voted === 0) return "learner";
    if (led === 0 || led === shards.length) return (led ? "leader" : "follower") + (voted < shards.length ? ` in ${plural(voted, "shard")}` : "");
    return `leads ${led} of its ${plural(voted, "shard")}`;
}

/** @param {Cluster} cluster @param {ClusterNode} node */
function nodeCard(cluster, node) {
    const [{ report }, [state, tone]] = [node, nodeState(node)];
    const name = make("span", {}, make("b", {}, `Node ${node.id}`), make("span", { class: "faint" }, node.id === cluster.status.id ? " (this node)" : ""));
    const card = make("div", { class: tone === "bad" ? "node down" : "node" }, make("div", { class: "heading" }, name, badge(state, tone)));
    card.append(note(`${node.addr} · ${roleOf(cluster, node)}${report ? ` · v${report.version}` : ""}`));
    if (!report) {
        const silence = node.answered_ms_ago === null ? "It has not answered this node." : `It last answered ${duration(node.answered_ms_ago)} ago.`;
        card.append(node.reachable ? note("It sends no figures. It may be starting, or run an older release.") : make("p", { class: tone }, silence));
        return card;
    }
    if (report.not_ready) card.append(make("p", { class: "warn" }, report.not_ready));
    card.append(facts([
        ["Memory", bytes(report.memory_used) + (report.memory_max ? ` of ${bytes(report.memory_max)}` : "")],
        ["Clients", count(report.clients)],
        ["Uptime", duration(report.uptime_ms)],
        ["Lag", node.lag === null ? "" : make("span", { title: "Log entries behind the leader of shard 0" }, short(node.lag))],
    ]));
    return card;
}

/** @param {Cluster} cluster */
function zones(cluster) {
    /** @type {Map<string, ClusterNode[]>} */
    const byPlace = new Map();
    for (const node of cluster.nodes) {
        const place = [node.region && `Region ${node.region}`, node.zone && `Zone ${node.zone}`].filter(Boolean).join(" · ");
        byPlace.set(place, [...(byPlace.get(place) ?? []), node]);
    }
    return [...byPlace].sort(([a], [b]) => a.localeCompare(b)).map(([place, nodes]) => {
        const heading = place || byPlace.size > 1 ? make("h3", {}, place || "No zone") : "";
        return make("div", { class: "zone" }, heading, make("div", {}, ...nodes.map((node) => nodeCard(cluster, node))));
    });
}

/** @param {Cluster} cluster */
export function showOverview(cluster) {
    update(find("#tiles"), ...tiles(cluster));
    update(find("#warnings"), ...warnings(cluster).map((text) => make("li", {}, text)));
    update(find("#nodes"), ...zones(cluster));
    showStandbyRegions(cluster);
    const range = lastMinutes(cluster.now_ms, 5);
    showCharts(find("#overview-charts"), [METRICS.commands, METRICS.writes].map((metric) => plotOf(cluster, metric, range)));
    showStorage(cluster);
}
