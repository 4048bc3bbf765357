// A named handler of a queue.
"use strict";
const { checkHandler, checkTimeLimit, warnUnknown } = require("./options.cjs");

/** @import { JobOptions } from "./jobs.cjs" */

/**
 * @typedef {object} TaskOptions
 * @property {number} [tries] The default for the jobs that are added through this task.
 * @property {number} [backoff] The same.
 * @property {number} [timeLimit] Overrides the time limit of the worker.
 */

/**
 * The result of `Queue.task`. Calling it calls its handler. Its methods are those of the queue, and add jobs of this task.
 * @template [Data=any]
 * @template [Result=any]
 * @typedef {import("./worker.cjs").Handler<Data, Result> & {
 *     readonly name: string,
 *     readonly timeLimit: number | undefined,
 *     add(data: Data, options?: JobOptions & { id?: undefined }): Promise<string>,
 *     add(data: Data, options?: JobOptions): Promise<string | null>,
 *     submit(data: Data, options?: JobOptions): Promise<import("./job_handle.cjs").JobHandle<Data, Result>>,
 *     addTo(transaction: import("ioredis").ChainableCommander, data: Data, options?: JobOptions): void,
 * }} Task
 */

/** @param {import("./queue.cjs").Queue} queue @param {string} name @param {import("./worker.cjs").Handler} handler @param {TaskOptions} [options] */
function createTask(queue, name, handler, { tries, backoff, timeLimit, ...unknown } = {}) {
    if (typeof name !== "string" || name === "") throw new TypeError("a task needs a name");
    checkHandler(handler);
    checkTimeLimit(timeLimit);
    warnUnknown("Queue.task", unknown);
    /** @param {JobOptions} options */
    const all = (options) => ({ ...options, task: name, tries: options.tries ?? tries, backoff: options.backoff ?? backoff });
    return /** @type {Task} */ (Object.assign(Object.defineProperty(handler.bind(undefined), "name", { value: name }), {
        timeLimit,
        add: (/** @type {unknown} */ data, options = {}) => queue.add(data, all(options)),
        submit: (/** @type {unknown} */ data, options = {}) => queue.submit(data, all(options)),
        addTo: (/** @type {any} */ transaction, /** @type {unknown} */ data, options = {}) => queue.addTo(transaction, data, all(options)),
    }));
}

exports.createTask = createTask;
