export { Call };
export { JobInfo };
export type JobOptions = {
    /**
     * Nothing is added while a job with this ID is waiting, unless `replace` is set.
     */
    id?: string;
    replace?: boolean;
    group?: string;
    /**
     * The job is ordered as if it had been due this many seconds earlier.
     */
    priority?: number;
    /**
     * The name of the task that runs the job.
     */
    task?: string;
    /**
     * Overrides the queue's setting.
     */
    tries?: number;
    /**
     * Overrides the queue's setting.
     */
    backoff?: number;
    /**
     * With a negative delay, the job is due now.
     */
    delay?: number;
    /**
     * The job becomes a dead-letter job unless it is done this long after it was due.
     */
    within?: number;
    every?: number;
    cron?: string;
    timezone?: string;
    /**
     * The IDs or UIDs of the jobs that must complete first.
     */
    after?: string[];
};
export type Step<Data> = {
    data: Data | Call;
    group?: string;
    within?: number;
    undo?: Data | Call;
    undoGroup?: string;
};
export type Rate = {
    count: number;
    period: number;
};
export type Settings = {
    tries?: number;
    backoff?: number;
    limit?: number;
    groupLimit?: number;
    maxLength?: number;
    keep?: number;
    retain?: number;
    rate?: Rate | null;
    groupRate?: Rate | null;
};
export type State = "waiting" | "delayed" | "taken" | "dead" | "stuck" | "done" | "undone" | "paused";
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
declare class Call {
    #private;
    /** @param {(string | number | Buffer)[]} words */
    constructor(...words: (string | number | Buffer)[]);
    get line(): string;
}
/**
 * A job as QINFO reports it.
 * @template [Data=any]
 * @template [Result=any]
 */
declare class JobInfo<Data = any, Result = any> {
    #private;
    id: string;
    /** Names exactly this job. Before cluster version 8, it is the ID. */
    uid: string;
    task: string;
    /** The stack trace of the last failure. */
    trace: string;
    maxAttempts: number | undefined;
    /** The UIDs of its dependencies. Their results stay until this job has completed. @type {string[]} */
    inputs: string[];
    hasResult: boolean;
    state: State;
    reason: string;
    group: string;
    schedule: string;
    step: string;
    /** @type {Buffer} */
    payload: Buffer;
    attempts: number;
    due: Date;
    /** @param {unknown} reply @param {import("./serializers.cjs").Serializer} serializer */
    constructor(reply: unknown, serializer: import("./serializers.cjs").Serializer);
    /** The deserialized payload. A `Call` has only a `payload`. @returns {Data} */
    get data(): Data;
    /** @returns {Result | undefined} */
    get result(): Result | undefined;
    /** @returns {unknown} */
    get progress(): unknown;
}
