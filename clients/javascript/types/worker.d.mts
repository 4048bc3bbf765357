export type Job<Data = any> = {
    id: string;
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
    due: Date;
    /**
     * The fencing token of this claim.
     */
    token: number;
    /**
     * Its commands take effect exactly once, with the acknowledgement. Do not execute it.
     */
    transaction: import("ioredis").ChainableCommander;
    /**
     * Aborted once the worker no longer has the claim. The handler should return early.
     */
    signal: AbortSignal;
    /**
     * Stores the progress, which `Queue.job` reports. It can have up to 4 KiB.
     */
    progress: (value: unknown) => Promise<void>;
};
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
    serializer?: import("./serializers.mjs").Serializer;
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
export declare class Worker<Data = any, Result = any> {
    #private;
    queue: string;
    /**
     * Starts the worker.
     * @param {import("ioredis").Redis} db @param {string} queue @param {(job: Job<Data>) => Result | Promise<Result>} handler
     * @param {WorkerOptions<Data, Result>} [options]
     */
    constructor(db: import("ioredis").Redis, queue: string, handler: (job: Job<Data>) => Result | Promise<Result>, options?: WorkerOptions<Data, Result>);
    /**
     * Stops claiming jobs, and waits for the running ones. Do not await it in a handler.
     *
     * Returns false if some were still running after `timeout`. Their signals are aborted. Each returns to the queue when its handler ends, or
     * after its visibility timeout.
     */
    close({ timeout }?: {
        timeout?: number | undefined;
    }): Promise<boolean>;
    /** Runs until SIGTERM, SIGINT or `close`, and then closes the worker. A second signal has its usual effect. */
    closeOnSignal({ timeout }?: {
        timeout?: number | undefined;
    }): Promise<boolean>;
    /** Supports `await using`. */
    [Symbol.asyncDispose](): Promise<void>;
}
