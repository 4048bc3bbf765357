import { Call, JobInfo } from "./jobs.mjs";
import { Worker } from "./worker.mjs";
import type { JobOptions, Settings, State, Step } from "./jobs.mjs";
/**
 * The queue at the key `name`.
 * @template [Data=any]
 * @template [Result=any]
 */
export declare class Queue<Data = any, Result = any> {
    #private;
    name: string;
    /**
     * @param {import("ioredis").Redis} db @param {string} name
     * @param {{ serializer?: import("./serializers.mjs").Serializer }} [options] The serializer encodes job data, results and progress.
     */
    constructor(db: import("ioredis").Redis, name: string, { serializer }?: {
        serializer?: import("./serializers.mjs").Serializer;
    });
    /**
     * Adds a job and returns its ID. Returns null if a job with this ID is already waiting.
     * @param {Data | Call} data @param {JobOptions} [options]
     */
    add(data: Data | Call, options?: JobOptions): Promise<string | null>;
    /**
     * Adds a job when `transaction` is executed, such as that of another job.
     * @param {import("ioredis").ChainableCommander} transaction @param {Data | Call} data @param {JobOptions} [options]
     */
    addTo(transaction: import("ioredis").ChainableCommander, data: Data | Call, options?: JobOptions): void;
    /**
     * Adds jobs in one transaction. If the server refuses one of them, it adds the others, and this method throws the error.
     * @param {Iterable<{ data: Data | Call } & JobOptions>} jobs
     */
    addMany(jobs: Iterable<{
        data: Data | Call;
    } & JobOptions>): Promise<(string | null)[]>;
    /** Starts a saga. Returns false if the queue has a running or a retained saga with this ID. @param {string} id @param {Step<Data>[]} steps */
    addSaga(id: string, steps: Step<Data>[]): Promise<boolean>;
    /**
     * Starts a worker.
     * @param {(job: import("./worker.mjs").Job<Data>) => Result | Promise<Result>} handler
     * @param {import("./worker.mjs").WorkerOptions<Data, Result>} [options]
     * @returns {Worker<Data, Result>}
     */
    worker(handler: (job: import("./worker.mjs").Job<Data>) => Result | Promise<Result>, options?: import("./worker.mjs").WorkerOptions<Data, Result>): Worker<Data, Result>;
    /** @param {string} id @returns {Promise<JobInfo<Data, Result> | null>} */
    job(id: string): Promise<JobInfo<Data, Result> | null>;
    /**
     * Polls until a job or a saga has completed, and returns its result. Throws JobFailed, JobNotFound or a TimeoutError.
     * @param {string} id @returns {Promise<Result>}
     */
    result(id: string, { timeout }?: {
        timeout?: number | undefined;
    }): Promise<Result>;
    /** Iterates over the jobs in a state. @param {State} state @returns {AsyncGenerator<JobInfo<Data, Result>>} */
    jobs(state: State): AsyncGenerator<JobInfo<Data, Result>>;
    /** The reply of QINFO. It is empty if the queue does not exist. @returns {Promise<Record<string, number>>} */
    counts(): Promise<Record<string, number>>;
    /** Changes settings of the queue. The others keep their values. @param {Settings} settings */
    configure({ rate, groupRate, ...settings }: Settings): Promise<void>;
    /** Cancels a job, a schedule or a saga. Returns the number of jobs that changed. `*` stands for up to 10,000 jobs. @param {string} id */
    cancel(id: string): Promise<number>;
    /** Requeues a dead-letter job. Returns the number of jobs that changed. `*` stands for up to 10,000 jobs. @param {string} id */
    retry(id: string): Promise<number>;
    pause(): Promise<void>;
    resume(): Promise<void>;
}
