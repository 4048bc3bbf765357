// The page of one queue: its jobs by state, and the actions retry, cancel, pause and resume.
//
// The counts refresh by themselves. The jobs do not: listing them scans the queue, and a row must not move while the user aims at its button.

/**
 * @typedef {{ id: string, fields: Record<string, unknown>, cut: Record<string, number> }} Job `id` is URL-encoded.
 * @typedef {{ name: string, counts: Record<string, unknown> | null, allowed: string[] }} Queue
 * @typedef {{ db: string, id: string, state: string, cursors: string[], next: string, search: string | null, queue: Queue | null,
 *   loads: number }} View `cursors` has the cursor of each page up to the current one.
 */

import { Refusal, explain, forgetRefusals, get, oneAtATime, request } from "./api.js";
import { badge, button, code, facts, find, make, note, onSubmit, toned, update, valueOf } from "./dom.js";
import { bytes, count, duration, plural, relative, utc } from "./format.js";
import { queueLink } from "./queues.js";

/** The states of QINFO, with their labels and tones. @type {Map<string, [string, string]>} */
const STATES = new Map([
    ["waiting", ["Waiting", "leader"]],
    ["taken", ["Claimed", "good"]],
    ["delayed", ["Delayed", "faint"]],
    ["dead", ["Dead-letter", "bad"]],
    ["stuck", ["Stuck", "bad"]],
    ["paused", ["Paused by ACL", "warn"]],
    ["done", ["Done", "good"]],
    ["undone", ["Compensated", "warn"]],
]);
/** The states that QINFO counts. Its field `paused` is about the queue. */
const COUNTED = ["waiting", "taken", "delayed", "dead", "stuck"];
const RETRYABLE = ["dead", "paused"];
const NOT_CANCELLABLE = ["taken", "stuck", "done", "undone"];
/** @type {Map<string, string>} */
const FIELD_LABELS = new Map([
    ["task", "Task"], ["tries", "Attempts"], ["max-tries", "Attempt limit"], ["due-ms", "Due"], ["group", "Group"], ["schedule", "Schedule"],
    ["step", "Saga step"], ["reason", "Reason"], ["uid", "UID"], ["inputs", "Depends on"],
]);
/** The number of jobs that QJOB handles for `*`. */
const ALL_MAX = 10_000;

/** @type {View} */
let view = { db: "0", id: "", state: "", cursors: [], next: "0", search: null, queue: null, loads: 0 };

/** The query parameters that name the queue. @param {View} of */
function address({ db, id }) {
    return `db=${db}&name=${id}`;
}

/** A value of any field, including those that this page does not know. @param {unknown} value */
function text(value) {
    return value === null || value === undefined ? "" : typeof value === "string" ? value : JSON.stringify(value);
}

/** @param {Queue} queue */
function showQueue({ name, counts, allowed }) {
    update(find("#queue-title"), code(name), view.db === "0" ? "" : toned(` database ${view.db}`, "faint"));
    const others = Object.entries(counts ?? {}).filter(([field]) => ![...COUNTED, "paused", "oldest-ms"].includes(field));
    const shown = counts && facts([
        ["State", counts.paused ? badge("paused", "warn") : badge("active", "good")],
        ["Longest wait", counts.waiting ? duration(Number(counts["oldest-ms"])) : "–"],
        ...others.map(([field, value]) => /** @type {[string, string]} */ ([field, text(value)])),
        ["Your access", allowed.length ? "" : "read-only"],
    ]);
    update(find("#queue-facts"), shown ?? note("This queue is empty or does not exist."));
    update(find("#states"), ...[...STATES].map(([state, [label, tone]]) => {
        const jobs = Number(counts?.[state] ?? 0);
        const link = make("a", { href: queueLink(view.db, view.id, state) }, label, COUNTED.includes(state) ? badge(count(jobs), jobs ? tone : "faint") : "");
        if (state === view.state && view.search === null) link.setAttribute("aria-current", "page");
        return link;
    }));
    const mayToggle = counts !== null && allowed.includes(counts.paused ? "resume" : "pause");
    Object.assign(find("#pause"), { hidden: !mayToggle, textContent: counts?.paused ? "Resume" : "Pause" });
    const hasJobs = view.search === null && Boolean(counts?.[view.state]);
    find("#retry-all").hidden = !(hasJobs && allowed.includes("retry") && view.state === "dead");
    find("#cancel-all").hidden = !(hasJobs && allowed.includes("cancel") && ["waiting", "delayed"].includes(view.state));
}

async function loadCounts() {
    const asked = view;
    try {
        const queue = await get(`queue?${address(asked)}`);
        if (asked !== view) return;
        const mustLoadJobs = view.queue === null;
        view.queue = queue;
        showQueue(queue);
        find("#queue-body").hidden = false;
        if (mustLoadJobs) await loadJobs();
    } catch (error) {
        if (asked !== view) return;
        view.queue = null;
        find("#queue-body").hidden = find("#pause").hidden = true;
        find("#jobs").replaceChildren();
        update(find("#queue-facts"), explain(error, "this queue"));
    }
}

export const refreshCounts = oneAtATime(loadCounts);

/** @param {Job} job */
function jobCard(job) {
    const { id, job: payload, state, trace, ...rest } = job.fields;
    if (Array.isArray(rest.inputs)) rest.inputs = rest.inputs.map(text).join(", ");
    const [label, tone] = STATES.get(text(state)) ?? [text(state), "faint"];
    const actions = make("div", { class: "controls" });
    const allowed = view.queue?.allowed ?? [];
    if (allowed.includes("retry") && RETRYABLE.includes(text(state))) actions.append(button("Retry", "retry", () => changeJob("retry", job)));
    if (allowed.includes("cancel") && !NOT_CANCELLABLE.includes(text(state))) actions.append(button("Cancel", "cancel danger", () => changeJob("cancel", job)));
    const cut = (/** @type {string} */ field) => (Object.hasOwn(job.cut, field) ? `… (the start of ${bytes(job.cut[field])})` : "");
    const names = new Set([...FIELD_LABELS.keys(), ...Object.keys(rest)]);
    const details = [...names].map((field) => {
        const value = rest[field];
        const shown = field === "due-ms" && typeof value === "number" ? `${utc(value)} (${relative(value, Date.now())})` : text(value) + cut(field);
        return /** @type {[string, string]} */ ([FIELD_LABELS.get(field) ?? field, shown]);
    });
    const heading = make("div", { class: "heading" }, make("h3", {}, code(text(id)), badge(label.toLowerCase(), tone)), actions);
    const stack = text(trace) && make("pre", { class: "trace", "aria-label": "Stack trace" }, text(trace));
    return make("article", { class: "job" }, heading, text(payload) && make("pre", {}, text(payload)), cut("job") && note(cut("job")), facts(details), stack);
}

async function loadJobs() {
    const [asked, load] = [view, ++view.loads];
    const which = asked.search === null ? `state=${asked.state}&cursor=${asked.cursors.at(-1)}` : `id=${encodeURIComponent(asked.search)}`;
    let shown;
    let next = "0";
    try {
        /** @type {{ cursor: string, jobs: Job[] }} */
        const { cursor, jobs } = await get(`jobs?${address(asked)}&${which}`);
        [shown, next] = [jobs.length ? jobs.map(jobCard) : [note(asked.search === null ? "No jobs in this state." : "No job has this ID.")], cursor];
    } catch (error) {
        shown = [explain(error, "these jobs")];
    }
    if (asked !== view || load !== view.loads) return;
    view.next = next;
    find("#jobs").replaceChildren(...shown);
    find("#previous-jobs").hidden = view.search !== null || view.cursors.length < 2;
    find("#next-jobs").hidden = next === "0";
}

/** Loads the counts and the jobs again. */
function reload() {
    view.queue = null;
    return loadCounts();
}

/** @param {string} message @param {string} tone */
function showOutcome(message, tone) {
    Object.assign(find("#outcome"), { textContent: message, className: tone });
    if (message) find("#outcome").scrollIntoView({ block: "nearest" });
}

/** Asks before an action that cannot be undone. @param {string} question @param {string} answer @returns {Promise<boolean>} */
function confirmed(question, answer) {
    /** @type {HTMLDialogElement} */
    const dialog = find("#confirm");
    find("#confirm-text").textContent = question;
    find("#confirm-yes").textContent = answer;
    dialog.returnValue = "";
    dialog.showModal();
    return new Promise((resolve) => dialog.addEventListener("close", () => resolve(dialog.returnValue === "yes"), { once: true }));
}

/** @param {View} of @param {string} action its query parameters @param {(changed: number) => [string, string]} describe */
async function act(of, action, describe) {
    const [message, tone] = await request("POST", `qjob?${address(of)}&${action}`).then(
        ({ changed }) => describe(changed),
        (error) => [error instanceof Refusal ? error.message : "The node has not answered. The action may have been applied.", "bad"],
    );
    if (of !== view) return;
    await reload();
    showOutcome(message, tone);
}

/** @param {"retry" | "cancel"} action @param {Job} job */
async function changeJob(action, job) {
    const [of, name] = [view, text(job.fields.id)];
    if (action === "cancel" && !(await confirmed(`Cancel job ${name}? This cannot be undone.`, "Cancel job"))) return;
    if (job.fields.state === "dead") {
        // QJOB takes an ID to mean the unfinished job with that ID, if there is one.
        const meant = await get(`jobs?${address(of)}&id=${job.id}`).then(({ jobs }) => jobs[0]?.fields.state ?? "dead", () => null);
        if (meant === null) return showOutcome("The job could not be read. Nothing was changed.", "bad");
        if (meant !== "dead") return showOutcome(`The ID ${name} now stands for a job that is ${meant}. Nothing was changed.`, "warn");
    }
    const done = action === "retry" ? "Retried" : "Cancelled";
    await act(of, `action=${action}&id=${job.id}`, (changed) => (changed ? [`${done} job ${name}.`, "good"] : [`Job ${name} was not changed: it has been claimed or finished, or is compensating.`, "warn"]));
}

/** @param {"retry" | "cancel"} action */
async function changeAll(action) {
    const of = view;
    const [question, answer, done] = action === "retry"
        ? [`Retry all dead-letter jobs of ${of.queue?.name}?`, "Retry all", "Retried"]
        : [`Cancel all waiting, delayed and recurring jobs of ${of.queue?.name}? This cannot be undone.`, "Cancel all pending", "Cancelled"];
    if (!(await confirmed(question, answer))) return;
    of.cursors = ["0"];
    await act(of, `action=${action}&all=1`, (changed) => [`${done} ${plural(changed, "job")}.${changed >= ALL_MAX ? " Repeat this for the rest." : ""}`, "good"]);
}

/** @param {string[]} route the database, the URL-encoded name and the state, from the page's address */
export function openQueue([db = "0", id = "", state = "waiting"]) {
    // Anybody can compose a link. It must not add parameters to the requests.
    const escaped = id.replace(/[^\w%.~!*'()-]/g, (character) => encodeURIComponent(character));
    const isSameQueue = view.db === db && view.id === escaped;
    view = { db: /^\d+$/.test(db) ? db : "0", id: escaped, state: STATES.has(state) ? state : "waiting", cursors: ["0"], next: "0", search: null, queue: null, loads: 0 };
    if (!isSameQueue) {
        update(find("#queue-title"));
        update(find("#queue-facts"));
        find("#queue-body").hidden = find("#pause").hidden = true;
    }
    find("#jobs").replaceChildren();
    showOutcome("", "");
    loadCounts();
}

export function startJobs() {
    const onClick = (/** @type {string} */ selector, /** @type {(event: Event) => void} */ handle) => find(selector).addEventListener("click", handle);
    /** @type {HTMLDialogElement} */
    const dialog = find("#confirm");
    onClick("#confirm-no", () => dialog.close());
    onClick("#confirm-yes", () => dialog.close("yes"));
    onClick("#pause", () => {
        const [action, done] = find("#pause").textContent === "Pause" ? ["pause", "paused"] : ["resume", "resumed"];
        act(view, `action=${action}`, () => [`The queue is ${done}.`, "good"]);
    });
    onClick("#retry-all", () => changeAll("retry"));
    onClick("#cancel-all", () => changeAll("cancel"));
    onClick("#refresh-jobs", () => {
        forgetRefusals();
        showOutcome("", "");
        reload();
    });
    const turn = (/** @type {string[]} */ cursors) => {
        view.cursors = cursors;
        loadJobs().then(() => find("#states").scrollIntoView({ block: "nearest" }));
    };
    onClick("#next-jobs", () => view.next !== view.cursors.at(-1) && turn([...view.cursors, view.next]));
    onClick("#previous-jobs", () => view.cursors.length > 1 && turn(view.cursors.slice(0, -1)));
    onClick("#states", ({ target }) => {
        // A link to the current address causes no navigation, but must end a search.
        if (target instanceof Element && target.closest("a")?.hash === location.hash) openQueue([view.db, view.id, view.state]);
    });
    onSubmit("#find-job", () => {
        view.search = valueOf("#job-id");
        showOutcome("", "");
        reload();
    });
}
