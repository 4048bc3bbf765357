// Jobs and sagas as the application describes them and as the server reports them.
"use strict";
const { asObject } = require("./protocol.cjs");

/**
 * @typedef {object} JobOptions The options of QADD.
 * @property {string} [id] Nothing is added while a job with this ID is waiting, unless `replace` is set.
 * @property {boolean} [replace]
 * @property {string} [group]
 * @property {number} [priority] The job is ordered as if it had been due this many seconds earlier.
 * @property {string} [task] The name of the task that runs the job.
 * @property {number} [tries] Overrides the queue's setting.
 * @property {number} [backoff] Overrides the queue's setting.
 * @property {number} [delay] With a negative delay, the job is due now.
 * @property {number} [within] The job becomes a dead-letter job unless it is done this long after it was due.
 * @property {number} [every]
 * @property {string} [cron]
 * @property {string} [timezone]
 * @property {string[]} [after] The IDs or UIDs of the jobs that must complete first.
 */

/**
 * A step of a saga. `undo` is the data of its compensation. Workers of `undoGroup` run that, by default those of `group`.
 * @template Data
 * @typedef {{ data: Data | Call, group?: string, within?: number, undo?: Data | Call, undoGroup?: string }} Step
 */

/** @typedef {{ count: number, period: number }} Rate */

/**
 * The settings of QSET. A rate of `null` removes the limit.
 * @typedef {{
 *     tries?: number, backoff?: number, limit?: number, groupLimit?: number, maxLength?: number, keep?: number, retain?: number,
 *     rate?: Rate | null, groupRate?: Rate | null,
 * }} Settings
 */

/** @typedef {"waiting" | "delayed" | "taken" | "dead" | "stuck" | "done" | "undone" | "paused"} State */

/** A command that the database executes itself. Use it in place of the data of a job or of a saga step. */
class Call {
    #line;

    /** @param {(string | number | Buffer)[]} words */
    constructor(...words) {
        this.#line = words.map((word) => quoted(Buffer.isBuffer(word) ? word : Buffer.from(String(word)))).join(" ");
    }

    get line() {
        return this.#line;
    }
}

/** @param {Buffer} word */
function quoted(word) {
    const escaped = word.toString("latin1").replace(/[^!-~]|["'\\]/g, (character) => `\\x${character.charCodeAt(0).toString(16).padStart(2, "0")}`);
    return word.length > 0 && escaped.length === word.length ? escaped : `"${escaped}"`;
}

/**
 * A job as QINFO reports it.
 * @template [Data=any]
 * @template [Result=any]
 */
class JobInfo {
    #fields;
    #serializer;

    /** @param {unknown} reply @param {import("./serializers.cjs").Serializer} serializer */
    constructor(reply, serializer) {
        const fields = asObject(reply);
        this.#fields = fields;
        this.#serializer = serializer;
        this.id = String(fields.id);
        /** Names exactly this job. Before cluster version 8, it is the ID. */
        this.uid = String(fields.uid ?? fields.id);
        this.task = String(fields.task ?? "");
        /** The stack trace of the last failure. */
        this.trace = String(fields.trace ?? "");
        this.maxAttempts = fields["max-tries"] === undefined ? undefined : Number(fields["max-tries"]);
        /** The UIDs of its dependencies. Their results stay until this job has completed. @type {string[]} */
        this.inputs = (fields.inputs ?? []).map(String);
        this.hasResult = Boolean(fields.result);
        this.state = /** @type {State} */ (String(fields.state));
        this.reason = String(fields.reason);
        this.group = String(fields.group);
        this.schedule = String(fields.schedule);
        this.step = String(fields.step);
        /** @type {Buffer} */
        this.payload = fields.job;
        this.attempts = Number(fields.tries);
        this.due = new Date(Number(fields["due-ms"]));
    }

    /** The deserialized payload. A `Call` has only a `payload`. @returns {Data} */
    get data() {
        return this.#serializer.deserialize(this.payload);
    }

    /** @returns {Result | undefined} */
    get result() {
        return this.#fields.result ? this.#serializer.deserialize(this.#fields.result) : undefined;
    }

    /** @returns {unknown} */
    get progress() {
        return this.#fields.progress?.length ? this.#serializer.deserialize(this.#fields.progress) : undefined;
    }
}

exports.Call = Call;
exports.JobInfo = JobInfo;
