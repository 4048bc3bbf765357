// The panels of backups, disks and certificates.

/** @import { Cluster, ClusterNode } from "./cluster.js" */

import { reports } from "./cluster.js";
import { badge, code, facts, find, make, note, table, toned, update } from "./dom.js";
import { bytes, count, duration, relative, utc } from "./format.js";

/** The age at which a node warns that its backups lag. */
const BACKUP_LAG_MAX_MS = 300_000;

/** The node that ships the backups, if it answers and has something to report. @param {Cluster} cluster */
function shipper(cluster) {
    const all = cluster.nodes.flatMap(({ id, report }) => (report ? { id, now: report.now_ms, ...report.backups } : []));
    // Two nodes may ship for a moment.
    return all.filter((node) => node.complete_ms !== null || node.upload).sort((a, b) => (b.complete_ms ?? 0) - (a.complete_ms ?? 0)).at(0);
}

/** @param {Cluster} cluster @returns {[value: string, tone: string, detail: string]} */
export function backupSummary(cluster) {
    if (!reports(cluster).some((report) => report.backups.is_enabled)) return ["Off", "faint", "backup-to is not set"];
    const node = shipper(cluster);
    if (node?.complete_ms) {
        const age = Math.max(1000, node.now - node.complete_ms);
        return age > BACKUP_LAG_MAX_MS ? ["Behind", "bad", `by ${duration(age)}`] : ["Restorable", "good", `up to ${duration(age)} ago`];
    }
    if (node) return ["Uploading", "warn", "not restorable yet"];
    return cluster.nodes.every((other) => other.report) ? ["Not ready", "bad", "not restorable now"] : ["Unknown", "warn", "a node does not report"];
}

/** @param {Cluster} cluster */
function backups(cluster) {
    const [node, [state, tone]] = [shipper(cluster), backupSummary(cluster)];
    if (state === "Off") return [note("Continuous backups are off. To turn them on, set ", code("backup-to"), " to a bucket or a directory.")];
    if (!node) return [make("p", { class: `note ${tone}` }, "No node that answers can confirm that the current state is restorable.")];
    const { since_ms, complete_ms, newest_base_ms, base_backups, stored_bytes, upload } = node;
    const since = since_ms && complete_ms ? Math.min(since_ms, complete_ms) : null;
    const shown = facts([
        ["Restorable from", since ? utc(since) : complete_ms ? "being checked" : ""],
        ["Restorable until", complete_ms ? toned(utc(complete_ms), tone === "good" ? "" : tone) : toned("not restorable yet", "warn")],
        ["Window", since && complete_ms ? duration(complete_ms - since) : ""],
        ["Base backups", base_backups === null ? "" : count(base_backups)],
        ["Newest base backup", newest_base_ms === null ? "" : relative(newest_base_ms, node.now)],
        ["Stored", stored_bytes === null ? "" : bytes(stored_bytes)],
        ["Shipped by", `node ${node.id}`],
    ]);
    if (!upload) return [shown];
    return [shown, note(`Uploading a base backup: ${bytes(upload[0])} of ${bytes(upload[1])}`), make("progress", { value: upload[0], max: upload[1] })];
}

/** @param {ClusterNode} node */
function silence(node) {
    return node.reachable === false ? badge("unreachable", "bad") : badge("unknown", "faint");
}

/** @param {Cluster} cluster */
function disks(cluster) {
    const rows = cluster.nodes.map((node) => {
        const { disk, report } = node;
        if (!disk || node.reachable === false) return [`Node ${node.id}`, silence(node), "", "", ""];
        const state = disk.is_short ? badge("low", "bad") : badge("ok", "good");
        return [`Node ${node.id}`, state, bytes(disk.free), bytes(disk.least), report ? bytes(report.log_bytes) : ""];
    });
    return table(["Node", "State", "#Free", "#Minimum free", "#Raft log"], rows);
}

/** @param {Cluster} cluster */
function certificates(cluster) {
    if (reports(cluster).every((report) => report.certificate_ends === null)) return note("No node that answers has a TLS certificate.");
    const rows = cluster.nodes.map((node) => {
        const { report } = node;
        if (!report) return [`Node ${node.id}`, silence(node), ""];
        if (report.certificate_ends === null) return [`Node ${node.id}`, badge("none", "faint"), ""];
        const [ends, due, now] = [report.certificate_ends * 1000, (report.certificate_renewal_due ?? Infinity) * 1000, report.now_ms];
        const state = ends <= now ? badge("expired", "bad") : due <= now ? badge("renew", "warn") : badge("valid", "good");
        return [`Node ${node.id}`, state, make("span", { title: utc(ends) }, `${utc(ends).slice(0, 10)}, ${relative(ends, now)}`)];
    });
    return table(["Node", "State", "Expiry"], rows);
}

/** @param {Cluster} cluster */
export function showStorage(cluster) {
    update(find("#backups"), ...backups(cluster));
    update(find("#disks"), disks(cluster));
    update(find("#certificates"), certificates(cluster));
}
