// The Queues page: the largest queues with their counts.

import { explain, get, oneAtATime } from "./api.js";
import { badge, code, find, make, note, onSubmit, table, toned, update, valueOf } from "./dom.js";
import { count, duration } from "./format.js";

/** The number of queues that the node lists. */
const QUEUES_MAX = 100;

/** The address of a queue's page. @param {number | string} db @param {string} id the name, URL-encoded @param {string} state */
export function queueLink(db, id, state = "waiting") {
    return `#queue/${db}/${id}/${state}`;
}

/** @param {{ db: number, name: string, id: string, counts: Record<string, number>, error: string | null }} queue */
function row({ db, name, id, counts, error }) {
    const title = make("span", {}, make("a", { href: queueLink(db, id) }, code(name || "(empty name)")), db ? toned(` database ${db}`, "faint") : "");
    if (error) return [title, toned(error, "bad"), "", "", "", "", "", ""];
    const cells = ["waiting", "taken", "delayed", "dead", "stuck"].map((state) => {
        const tone = ["dead", "stuck"].includes(state) ? "bad" : "";
        return counts[state] ? make("a", { href: queueLink(db, id, state), class: tone }, count(counts[state])) : toned("0", "faint");
    });
    return [title, counts.paused ? badge("paused", "warn") : badge("active", "good"), ...cells, counts.waiting ? duration(counts["oldest-ms"]) : "–"];
}

export const loadQueues = oneAtATime(async () => {
    try {
        const { queues } = await get("queues");
        const heads = ["Queue", "State", "#Waiting", "#Claimed", "#Delayed", "#Dead-letter", "#Stuck", "#Longest wait"];
        const more = queues.length >= QUEUES_MAX ? note(`These are the ${QUEUES_MAX} largest queues. Open another one by its name.`) : "";
        const none = note("There is no queue that you may see. ", code("QADD"), " creates one.");
        update(find("#queue-list"), queues.length ? table(heads, queues.map(row)) : none, more);
    } catch (error) {
        update(find("#queue-list"), explain(error, "the list of queues"));
    }
});

export function startQueues() {
    onSubmit("#open-queue", () => {
        location.hash = queueLink(Number(valueOf("#queue-db")), encodeURIComponent(valueOf("#queue-name")));
    });
}
