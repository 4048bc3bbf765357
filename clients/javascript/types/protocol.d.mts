export type Word = string | number | Buffer;
/** @typedef {string | number | Buffer} Word */
/** The longest BLOCK of one command. A worker or a subscriber notices a request to stop after this time. */
export declare const BLOCK_MS = 1000;
/** The name and the value of each option that is defined. @param {Record<string, Word | undefined>} values @returns {Word[]} */
export declare const optionWords: (values: Record<string, Word | undefined>) => Word[];
/** A flat array of names and values as an object. @param {any} reply @returns {Record<string, any>} */
export declare function asObject(reply: any): Record<string, any>;
/** @param {unknown} error @param {RegExp} pattern */
export declare const isReply: (error: unknown, pattern: RegExp) => boolean;
/** The last error is that of RELEASE if the queue has been deleted. @param {unknown} error */
export declare const isStaleToken: (error: unknown) => boolean;
/** Whether the node cannot serve the client now, although another node or a later attempt may. @param {unknown} error */
export declare const isUnavailable: (error: unknown) => boolean;
/** Exponential backoff with jitter. */
export declare class Backoff {
    #private;
    /** @param {number} first @param {number} longest */
    constructor(first: number, longest: number);
    /** Waits, but not beyond `deadline`, a time of `performance.now()`. */
    pause(deadline?: number): Promise<void>;
}
/** Opens a connection for blocking commands, which would delay all other users of `db`. @param {import("ioredis").Redis} db */
export declare function blockingConnection(db: import("ioredis").Redis): import("ioredis").Redis<"legacy">;
/** Executes a transaction and returns its replies. Throws the first error among them. @param {import("ioredis").ChainableCommander} transaction */
export declare function commit(transaction: import("ioredis").ChainableCommander): Promise<unknown[]>;
/** Executes a transaction. If it is aborted, throws the cause. @param {import("ioredis").ChainableCommander} transaction */
export declare function execute(transaction: import("ioredis").ChainableCommander): Promise<[error: Error | null, result: unknown][]>;
