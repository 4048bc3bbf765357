// A reference to one job.
"use strict";

/**
 * It names exactly one job, even if other jobs have the same ID. `new JobHandle(queue, uid)` restores it in another process.
 * @template [Data=any]
 * @template [Result=any]
 */
class JobHandle {
    #queue;

    /** @param {import("./queue.cjs").Queue<any, any>} queue @param {string} uid */
    constructor(queue, uid) {
        this.#queue = queue;
        this.uid = uid;
    }

    /** Waits like `Queue.result`. @param {{ timeout?: number }} [options] @returns {Promise<Result>} */
    result(options) {
        return this.#queue.result(this.uid, options);
    }

    /** @returns {Promise<import("./jobs.cjs").JobInfo<Data, Result> | null>} */
    info() {
        return this.#queue.job(this.uid);
    }

    /** Removes the job, and aborts it if it is running. Returns whether anything changed. @returns {Promise<boolean>} */
    async cancel() {
        return (await this.#queue.cancel(this.uid, { running: true })) > 0;
    }
}

exports.JobHandle = JobHandle;
