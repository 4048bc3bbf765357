export { createTask };
import type { JobOptions } from "./jobs.cjs";
export type TaskOptions = {
    /**
     * The default for the jobs that are added through this task.
     */
    tries?: number;
    /**
     * The same.
     */
    backoff?: number;
    /**
     * Overrides the time limit of the worker.
     */
    timeLimit?: number;
};
export type Task<Data = any, Result = any> = import("./worker.cjs").Handler<Data, Result> & {
    readonly name: string;
    readonly timeLimit: number | undefined;
    add(data: Data, options?: JobOptions & {
        id?: undefined;
    }): Promise<string>;
    add(data: Data, options?: JobOptions): Promise<string | null>;
    submit(data: Data, options?: JobOptions): Promise<import("./job_handle.cjs").JobHandle<Data, Result>>;
    addTo(transaction: import("ioredis").ChainableCommander, data: Data, options?: JobOptions): void;
};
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
declare function createTask(queue: import("./queue.cjs").Queue, name: string, handler: import("./worker.cjs").Handler, { tries, backoff, timeLimit, ...unknown }?: TaskOptions): Task;
