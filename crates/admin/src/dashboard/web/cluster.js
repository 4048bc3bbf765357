// The document of /dashboard/cluster, and what follows from it for nodes and shards.

/**
 * @typedef {{ id: number, addr: string, role: string, zone: string, region?: string, lag: number | null, reachable: boolean | null,
 *   answered_ms_ago: number | null }} Member
 * @typedef {{ shard: number, slots: [number, number][], leader: number | null, nodes: number[], log: number, advertised: number | null,
 *   keys: number, bytes: number }} Shard
 * @typedef {{ name: string, role: string, nodes: number, reachable: number, stored_ms: number | null, applied_ms: number | null,
 *   at_risk: number | null, backlog_bytes: number | null }} Region
 * @typedef {{ window: string, watched_ms: number, down_ms: number }} Downtime
 * @typedef {{ id: number, version: string, not_ready: string | null, failures_to_spare: number | null, writes_refused: boolean,
 *   downtime: Downtime[], warnings: string[], members: Member[], shards: Shard[], regions?: Region[] }} Status
 * @typedef {{ is_enabled: boolean, since_ms: number | null, complete_ms: number | null, newest_base_ms: number | null,
 *   base_backups: number | null, stored_bytes: number | null, upload: [number, number] | null }} Backups
 * @typedef {{ fields: string[], rows: number[][] }} SampleTable
 * @typedef {{ now_ms: number, version: string, uptime_ms: number, not_ready: string | null, warnings: string[], clients: number,
 *   memory_used: number, memory_max: number, log_bytes: number, certificate_ends: number | null, certificate_renewal_due: number | null,
 *   slots_to_move: number, shard_ops: [number, number][], backups: Backups, samples: SampleTable }} Report
 * @typedef {{ id: number, is_drained: boolean, disk: { free: number, least: number, is_short: boolean } | null, report: Report | null,
 *   report_age_ms: number | null }} NodeDetails
 * @typedef {Member & NodeDetails} ClusterNode
 * @typedef {{ voters: number[], planned: number[] | null }} Log
 * @typedef {{ now_ms: number, status: Status, nodes: ClusterNode[], logs: Log[], outages: [number, number][] }} Cluster
 * @typedef {[text: string, tone: string]} State
 */

import { request } from "./api.js";

/** A node that takes longer is shown as not answering. */
const TIMEOUT_MS = 6000;

/** @returns {Promise<Cluster>} */
export async function fetchCluster() {
    /** @type {Cluster} */
    const cluster = await request("GET", "cluster", "", TIMEOUT_MS);
    cluster.nodes = cluster.nodes.map((node, at) => ({ ...cluster.status.members[at], ...node }));
    return cluster;
}

/** @param {number[]} numbers */
export function sum(numbers) {
    return numbers.reduce((all, number) => all + number, 0);
}

/** The reports of the nodes that answer. @param {Cluster} cluster */
export function reports(cluster) {
    return cluster.nodes.flatMap((node) => node.report ?? []);
}

/** @param {Cluster} cluster @param {number} id */
export function isDown(cluster, id) {
    return cluster.nodes.find((node) => node.id === id)?.reachable === false;
}

/** @param {ClusterNode} node @returns {State} */
export function nodeState(node) {
    if (node.reachable === false) return ["unreachable", "bad"];
    if (node.is_drained) return ["drained", "warn"];
    if (node.report?.not_ready) return ["not ready", "warn"];
    return node.reachable || node.report ? ["up", "good"] : ["unknown", "faint"];
}

/** @param {Cluster} cluster @param {Shard} shard */
export function votersOf(cluster, shard) {
    return cluster.logs[shard.log]?.voters ?? [];
}

/** @param {Cluster} cluster @param {Shard} shard @returns {State} */
export function shardState(cluster, shard) {
    const voters = votersOf(cluster, shard);
    const up = voters.filter((id) => !isDown(cluster, id)).length;
    if (voters.length > 0 && up * 2 <= voters.length) return ["no quorum", "bad"];
    if (shard.leader === null) return ["no leader", "bad"];
    return up < voters.length ? ["under-replicated", "warn"] : ["available", "good"];
}

/** The warnings of all nodes. One that this node does not raise itself names a node that does. @param {Cluster} cluster */
export function warnings(cluster) {
    const all = new Map(cluster.status.warnings.map((text) => [text, text]));
    for (const node of cluster.nodes) {
        for (const text of node.report?.warnings ?? []) {
            if (!all.has(text)) all.set(text, text.startsWith(`node ${node.id}:`) ? text : `reported by node ${node.id}: ${text}`);
        }
    }
    return [...all.values()];
}
