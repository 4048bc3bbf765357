export { JobHandle };
/**
 * It names exactly one job, even if other jobs have the same ID. `new JobHandle(queue, uid)` restores it in another process.
 * @template [Data=any]
 * @template [Result=any]
 */
declare class JobHandle<Data = any, Result = any> {
    #private;
    uid: string;
    /** @param {import("./queue.cjs").Queue<any, any>} queue @param {string} uid */
    constructor(queue: import("./queue.cjs").Queue<any, any>, uid: string);
    /** Waits like `Queue.result`. @param {{ timeout?: number }} [options] @returns {Promise<Result>} */
    result(options?: {
        timeout?: number;
    }): Promise<Result>;
    /** @returns {Promise<import("./jobs.cjs").JobInfo<Data, Result> | null>} */
    info(): Promise<import("./jobs.cjs").JobInfo<Data, Result> | null>;
    /** Removes the job, and aborts it if it is running. Returns whether anything changed. @returns {Promise<boolean>} */
    cancel(): Promise<boolean>;
}
