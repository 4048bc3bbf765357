export { Worker };
export type Job<Data = any> = {
    id: string;
    /**
     * Names exactly this job. Before cluster version 8, it is the ID.
     */
    uid: string;
    /**
     * Empty if the job names no task.
     */
    task: string;
    queue: string;
    data: Data;
    /**
     * The data before deserialization.
     */
    payload: Buffer;
    /**
     * The number of attempts, including this one.
     */
    attempts: number;
    /**
     * Unknown before cluster version 8.
     */
    maxAttempts: number | undefined;
    due: Date;
    /**
     * The fencing token of this claim.
     */
    token: number;
    /**
     * Its commands take effect exactly once, with the acknowledgement. `exec` throws.
     */
    transaction: import("ioredis").ChainableCommander;
    /**
     * Aborted when the job is cancelled, exceeds its time limit or loses its claim. The handler should return early.
     */
    signal: AbortSignal;
    /**
     * Stores the progress, which `Queue.job` reports. It can have up to 4 KiB.
     */
    progress: (value: unknown) => Promise<void>;
};
export type Handler<Data = any, Result = any> = (job: Job<Data>) => Result | Promise<Result>;
export type WorkerOptions<Data = any, Result = any> = {
    /**
     * The most handlers that run at the same time. The default is 1.
     */
    concurrency?: number;
    /**
     * The time after which the jobs of a crashed worker are redelivered. The default is 30 s.
     */
    visibilityTimeout?: number;
    /**
     * An attempt fails after this time. Its signal is aborted, or its child process is killed.
     */
    timeLimit?: number;
    /**
     * Runs the handlers in child processes, which load this module. It exports the Queue with its tasks, or
     * a handler as its default.
     */
    processes?: string | URL;
    /**
     * Runs only the jobs of this group.
     */
    group?: string;
    /**
     * Whether the return value of the handler is stored as the result. The default is true.
     */
    keepResults?: boolean;
    /**
     * The most jobs that are claimed ahead while jobs take less than 10 ms. The default is three times `concurrency`.
     */
    prefetch?: number;
    serializer?: import("./serializers.cjs").Serializer;
    /**
     * Called when the server has confirmed a completion.
     */
    onCompleted?: (job: Job<Data>, result: Result) => void;
    /**
     * Called after a failed attempt. The default prints the error.
     */
    onFailed?: (job: Job<Data>, error: unknown) => void;
    /**
     * Gets all other errors, such as a failed renewal. The default prints them.
     */
    onError?: (error: unknown) => void;
};
/**
 * Calls a handler for the jobs of a queue. A job completes when its handler returns. An error fails the attempt.
 * @template [Data=any]
 * @template [Result=any]
 */
declare class Worker<Data = any, Result = any> {
    #private;
    queue: string;
    /**
     * Starts the worker.
     * @param {import("ioredis").Redis} db @param {string} queue @param {Handler<Data, Result> | undefined} handler
     * @param {WorkerOptions<Data, Result>} [options]
     */
    constructor(db: import("ioredis").Redis, queue: string, handler: Handler<Data, Result> | undefined, options?: WorkerOptions<Data, Result>);
    /**
     * Stops claiming jobs, and waits for the running ones and their acknowledgements. Do not await it in a handler.
     *
     * Returns false if some were unfinished after `timeout`. Their signals are aborted, and they return to the queue without using an attempt.
     * @param {{ timeout?: number }} [options] @returns {Promise<boolean>}
     */
    close({ timeout, ...unknown }?: {
        timeout?: number;
    }): Promise<boolean>;
    /** Runs until SIGTERM, SIGINT or `close`, and then closes the worker. A second signal has its usual effect. @param {{ timeout?: number }} [options] */
    closeOnSignal({ timeout, ...unknown }?: {
        timeout?: number;
    }): Promise<boolean>;
    /** Supports `await using`. */
    [Symbol.asyncDispose](): Promise<void>;
}
