export { Queue };
import { JobHandle } from "./job_handle.cjs";
import { Call, JobInfo } from "./jobs.cjs";
import { Worker } from "./worker.cjs";
import type { JobOptions, Settings, State, Step } from "./jobs.cjs";
import type { Handler, WorkerOptions } from "./worker.cjs";
export type TaskOptions = import("./task.cjs").TaskOptions;
export type Task<Data = any, Result = any> = import("./task.cjs").Task<Data, Result>;
/**
 * The queue at the key `name`.
 * @template [Data=any]
 * @template [Result=any]
 */
declare class Queue<Data = any, Result = any> {
    #private;
    name: string;
    /**
     * @param {import("ioredis").Redis} db @param {string} name
     * @param {{ serializer?: import("./serializers.cjs").Serializer }} [options] The serializer encodes job data, results and progress.
     */
    constructor(db: import("ioredis").Redis, name: string, { serializer, ...unknown }?: {
        serializer?: import("./serializers.cjs").Serializer;
    });
    add(data: Data | Call, options?: JobOptions & {
        id?: undefined;
    }): Promise<string>;
    add(data: Data | Call, options?: JobOptions): Promise<string | null>;
    /**
     * Adds a job and returns its handle. If a job with this ID is already waiting, it returns the handle of that job.
     * @param {Data | Call} data @param {JobOptions} [options] @returns {Promise<JobHandle<Data, Result>>}
     */
    submit(data: Data | Call, options?: JobOptions): Promise<JobHandle<Data, Result>>;
    /**
     * Registers the handler for the jobs of the task `name`.
     * @template [TaskData=Data]
     * @template [TaskResult=Result]
     * @param {string} name @param {Handler<TaskData, TaskResult>} handler @param {TaskOptions} [options] @returns {Task<TaskData, TaskResult>}
     */
    task<TaskData = Data, TaskResult = Result>(name: string, handler: Handler<TaskData, TaskResult>, options?: TaskOptions): Task<TaskData, TaskResult>;
    /**
     * Adds a job when `transaction` is executed, such as that of another job.
     * @param {import("ioredis").ChainableCommander} transaction @param {Data | Call} data @param {JobOptions} [options]
     */
    addTo(transaction: import("ioredis").ChainableCommander, data: Data | Call, options?: JobOptions): void;
    /**
     * Adds jobs in one transaction. If the server refuses one of them, it adds the others, and this method throws the error.
     * If any job has `after`, it adds all or none, because a job would not wait for a dependency that was refused.
     * @param {Iterable<{ data: Data | Call } & JobOptions>} jobs
     */
    addMany(jobs: Iterable<{
        data: Data | Call;
    } & JobOptions>): Promise<(string | null)[]>;
    /** Starts a saga. Returns false if the queue has a running or a retained saga with this ID. @param {string} id @param {Step<Data>[]} steps */
    addSaga(id: string, steps: Step<Data>[]): Promise<boolean>;
    /**
     * Starts a worker for the tasks of this queue.
     * @overload @param {WorkerOptions<Data, Result>} [options] @returns {Worker<Data, Result>}
     */
    /**
     * Starts a worker whose handler gets the jobs that have no registered task.
     * @overload @param {Handler<Data, Result> | undefined} handler @param {WorkerOptions<Data, Result>} [options] @returns {Worker<Data, Result>}
     */
    /** @param {Handler<Data, Result> | WorkerOptions<Data, Result>} [first] @param {WorkerOptions<Data, Result>} [second] */
    worker(options?: WorkerOptions<Data, Result>): Worker<Data, Result>;
    /**
     * Starts a worker for the tasks of this queue.
     * @overload @param {WorkerOptions<Data, Result>} [options] @returns {Worker<Data, Result>}
     */
    /**
     * Starts a worker whose handler gets the jobs that have no registered task.
     * @overload @param {Handler<Data, Result> | undefined} handler @param {WorkerOptions<Data, Result>} [options] @returns {Worker<Data, Result>}
     */
    /** @param {Handler<Data, Result> | WorkerOptions<Data, Result>} [first] @param {WorkerOptions<Data, Result>} [second] */
    worker(handler: Handler<Data, Result> | undefined, options?: WorkerOptions<Data, Result>): Worker<Data, Result>;
    /** @param {string} id @returns {Promise<JobInfo<Data, Result> | null>} */
    job(id: string): Promise<JobInfo<Data, Result> | null>;
    /**
     * Waits until a job or a saga has completed, and returns its result. For a recurring job, that is its last result. It also waits while
     * the cluster is unavailable. Throws JobFailed, JobNotFound or a TimeoutError.
     * @param {string} id An ID or a UID. @param {{ timeout?: number }} [options] @returns {Promise<Result>}
     */
    result(id: string, { timeout, ...unknown }?: {
        timeout?: number;
    }): Promise<Result>;
    /** Iterates over the jobs in a state. @param {State} state @returns {AsyncGenerator<JobInfo<Data, Result>>} */
    jobs(state: State): AsyncGenerator<JobInfo<Data, Result>>;
    /** The reply of QINFO. It is empty if the queue does not exist. @returns {Promise<Record<string, number>>} */
    counts(): Promise<Record<string, number>>;
    /** Changes settings of the queue. The others keep their values. @param {Settings} settings */
    configure({ rate, groupRate, ...settings }: Settings): Promise<void>;
    /**
     * Cancels a job, a schedule or a saga. Returns the number of jobs that changed. `*` stands for up to 10,000 jobs.
     * @param {string} id @param {{ running?: boolean }} [options] With `running`, it also removes a running job and aborts its signal.
     */
    cancel(id: string, { running, ...unknown }?: {
        running?: boolean;
    }): Promise<number>;
    /** Requeues a dead-letter job. Returns the number of jobs that changed. `*` stands for up to 10,000 jobs. @param {string} id */
    retry(id: string): Promise<number>;
    /** Pauses the queue. It returns after 250 ms, when the workers have stopped starting the jobs that they have claimed. */
    pause(): Promise<void>;
    resume(): Promise<void>;
}
