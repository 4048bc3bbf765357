// The Shards page: the slot map, each shard with its replicas, moves in progress, and hot keys.

/** @import { Cluster, Shard } from "./cluster.js" */

import { explain, get, oneAtATime } from "./api.js";
import { isDown, reports, shardState, sum, votersOf } from "./cluster.js";
import { badge, code, colour, find, make, note, table, update } from "./dom.js";
import { bytes, count, duration, plural, short } from "./format.js";

const SLOTS = 16384;
/** How many slot ranges, planned moves and past decisions are listed. */
const RANGES_MAX = 3;
const MOVES_MAX = 10;
const DECISIONS_MAX = 5;

/** What the destination of a planned move is. If shards share logs, only the moves between logs take time and are listed. */
let destination = "shard";

/** @param {Shard[]} shards */
function slotMap(shards) {
    const width = find("#slot-map").clientWidth;
    const parts = shards.flatMap(({ shard, slots }) => slots.flatMap(([first, last]) => {
        const [x, length] = [(first / SLOTS) * width, ((last + 1 - first) / SLOTS) * width];
        const about = make("title", {}, `shard ${shard}: slots ${first}–${last}`);
        const block = make("rect", { class: `fill ${colour(shard)}`, x, y: 0, width: Math.max(1, length - 1), height: 22 }, about);
        return length > 26 ? [block, make("text", { class: "inverse", x: x + length / 2, y: 15, "text-anchor": "middle" }, String(shard))] : [block];
    }));
    const ends = [make("text", { x: 0, y: 36 }, "slot 0"), make("text", { x: width, y: 36, "text-anchor": "end" }, String(SLOTS - 1))];
    return make("svg", { height: 40, role: "img", "aria-label": "The shard of each hash slot" }, ...parts, ...ends);
}

/** @param {Cluster} cluster @param {Shard} shard */
function replicas(cluster, shard) {
    const badges = shard.nodes.map((id) => {
        if (isDown(cluster, id)) return badge(`node ${id}: unreachable`, "bad");
        if (id === shard.leader) return badge(`node ${id}: leader`, "leader");
        const role = cluster.nodes.find((node) => node.id === id)?.role ?? "";
        if (["witness", "reader", "standby"].includes(role)) return badge(`node ${id}: ${role}`, "faint");
        return votersOf(cluster, shard).includes(id) ? badge(`node ${id}`, "") : badge(`node ${id}: learner`, "faint");
    });
    return make("span", { class: "badges" }, ...badges);
}

/** @param {Shard} shard */
function slotRanges({ slots }) {
    const listed = slots.slice(0, RANGES_MAX).map(([first, last]) => (first === last ? first : `${first}–${last}`)).join(", ");
    return slots.length > RANGES_MAX ? `${listed} and ${slots.length - RANGES_MAX} more` : listed || "none";
}

/** @param {Cluster} cluster */
function shardList(cluster) {
    const load = reports(cluster).flatMap((report) => report.shard_ops);
    const rows = cluster.status.shards.map((shard) => [
        make("span", { class: `swatch ${colour(shard.shard)}` }, `Shard ${shard.shard}`),
        badge(...shardState(cluster, shard)),
        replicas(cluster, shard),
        slotRanges(shard),
        count(shard.keys),
        bytes(shard.bytes),
        `${short(sum(load.filter(([number]) => number === shard.shard).map(([, ops]) => ops)))}/s`,
        String(shard.log),
        shard.advertised === null ? "none" : `node ${shard.advertised}`,
    ]);
    return table(["Shard", "State", "*Replicas", "Slots", "#Keys", "#Size", "#Commands", "#Log", "#Advertised"], rows);
}

/** The moves that need no permission to see: the number of slots, and replicas. @param {Cluster} cluster */
function moves(cluster) {
    const slots = Math.max(0, ...reports(cluster).map((report) => report.slots_to_move));
    const lines = slots ? [`${plural(slots, "slot")} left to move.`] : [];
    cluster.logs.forEach(({ voters, planned }, log) => {
        const [to, from] = [planned?.filter((id) => !voters.includes(id)) ?? [], voters.filter((id) => planned && !planned.includes(id))];
        const shards = cluster.status.shards.filter((shard) => shard.log === log).map((shard) => shard.shard);
        const steps = [to.length ? `adding a replica on node ${to.join(", ")}` : "", from.length ? `removing the replica on node ${from.join(", ")}` : ""];
        if (shards.length && steps.some(Boolean)) lines.push(`Shard ${shards.join(", ")}: ${steps.filter(Boolean).join("; ")}.`);
    });
    return lines.length ? lines.map((line) => make("p", { class: "banner warn" }, line)) : [note("No slots or replicas are moving.")];
}

/** @param {Cluster} cluster */
export function showShards(cluster) {
    destination = cluster.status.shards.every(({ shard, log }) => shard === log) ? "shard" : "log";
    update(find("#slot-map"), slotMap(cluster.status.shards));
    update(find("#shard-list"), shardList(cluster));
    update(find("#moves"), ...moves(cluster));
}

/** @param {string} line of the plan's history, which starts with its time */
function decision(line) {
    const [, time, what = line] = /^(.{19})\.\d+ UTC (.*)$/s.exec(line) ?? [];
    return make("p", { class: "decision" }, time ? make("small", { class: "faint" }, `${time} UTC`) : "", what);
}

export const loadMovePlan = oneAtATime(async () => {
    try {
        /** @type {{ "slots-moved": number, "slots-to-move": number, "seconds-left": number | null, moves: string[], history: string[] }} */
        const { "slots-moved": moved, "slots-to-move": left, "seconds-left": seconds, moves: planned, history } = await get("moves");
        const parts = [];
        if (left > 0) {
            const estimate = seconds ? `, about ${duration(seconds * 1000)} left` : "";
            parts.push(make("progress", { value: moved, max: moved + left }), note(`${count(moved)} of ${count(moved + left)} slots moved${estimate}`));
        }
        if (planned.length > 0) {
            const rows = planned.slice(0, MOVES_MAX).map((move) => {
                const [, keys = move, to = ""] = /^(.*) TO (\S+)$/s.exec(move) ?? [];
                return [code(keys), to === "HASH" ? "their slots" : `${destination} ${to}`];
            });
            parts.push(table(["Slots or key range", "Destination"], rows), planned.length > MOVES_MAX ? note(`and ${planned.length - MOVES_MAX} more`) : "");
        }
        if (history.length > 0) parts.push(make("h3", {}, "Latest decisions"), ...history.slice(-DECISIONS_MAX).reverse().map(decision));
        update(find("#move-plan"), ...parts);
    } catch (error) {
        update(find("#move-plan"), explain(error, "the rebalancing plan"));
    }
});

export const loadHotKeys = oneAtATime(async () => {
    try {
        /** @type {{ keys: { key: string, shard: number, "ops-per-second": number, percent: number }[] }} */
        const { keys } = await get("hotkeys");
        const rows = keys.map((key) => [code(key.key), String(key.shard), `${short(key["ops-per-second"])}/s`, `${key.percent || "<1"} %`]);
        const shown = [table(["Key", "#Shard", "#Commands", "#Share"], rows), note("Estimated from samples of the last 10 seconds on all nodes.")];
        update(find("#hot-keys"), ...(rows.length ? shown : [note("No key was used in the last 10 seconds.")]));
    } catch (error) {
        update(find("#hot-keys"), explain(error, "hot keys"));
    }
});
