export { Subscriber };
export type Batch = {
    entries: {
        id: string;
        fields: Record<string, string>;
    }[];
    transaction: import("ioredis").ChainableCommander;
};
export type SubscriberOptions = {
    /**
     * A new subscriber starts after this ID: "0" (the default) for all entries, or "$" for those added after `subscribe`.
     */
    start?: string;
    /**
     * The most entries in a batch. The default is 100.
     */
    count?: number;
    /**
     * Selects the entries whose field matches a glob pattern.
     */
    match?: [field: string, pattern: string];
};
/**
 * The commands added to `transaction` take effect exactly once. `exec` throws.
 * @typedef {{ entries: { id: string, fields: Record<string, string> }[], transaction: import("ioredis").ChainableCommander }} Batch
 */
/**
 * @typedef {object} SubscriberOptions
 * @property {string} [start] A new subscriber starts after this ID: "0" (the default) for all entries, or "$" for those added after `subscribe`.
 * @property {number} [count] The most entries in a batch. The default is 100.
 * @property {[field: string, pattern: string]} [match] Selects the entries whose field matches a glob pattern.
 */
/** The subscriber `name` of a stream. Subscribers with the same name get the same entries, and only one of them commits each batch. */
declare class Subscriber {
    #private;
    stream: string;
    name: string;
    /** @param {import("ioredis").Redis} db @param {string} stream @param {string} name @param {SubscriberOptions} [options] */
    constructor(db: import("ioredis").Redis, stream: string, name: string, { start, count, match, ...unknown }?: SubscriberOptions);
    /** Creates the stream and the subscriber unless they exist. The first `poll` does this too. */
    subscribe(): Promise<void>;
    /** Continues after this ID, and accepts all gaps so far. @param {string} id */
    seek(id: string): Promise<void>;
    /**
     * Handles one batch. Returns false if there was none. If the handler throws, nothing is committed, and the next call gets the same entries.
     * @param {(batch: Batch) => unknown} handler
     */
    poll(handler: (batch: Batch) => unknown): Promise<boolean>;
    /**
     * Handles batches until `stop` is called. It waits while the cluster is unavailable or a queue is full, and throws any other error.
     * @param {(batch: Batch) => unknown} handler
     */
    run(handler: (batch: Batch) => unknown): Promise<void>;
    /** Makes `run` return after the current batch. */
    stop(): void;
}
