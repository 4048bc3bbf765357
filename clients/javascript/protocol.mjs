// Conversions between JavaScript and the server's commands and replies, and the timing of repeated requests. Not part of the public interface.
import { setTimeout as sleep } from "node:timers/promises";

/** @typedef {string | number | Buffer} Word */

/** The longest BLOCK of one command. A worker or a subscriber notices a request to stop after this time. */
export const BLOCK_MS = 1000;

/** The name and the value of each option that is defined. @param {Record<string, Word | undefined>} values @returns {Word[]} */
export const optionWords = (values) => Object.entries(values).flatMap(([name, value]) => (value === undefined ? [] : [name, value]));

/** A flat array of names and values as an object. @param {any} reply @returns {Record<string, any>} */
export function asObject(reply) {
    if (!Array.isArray(reply)) return reply;
    return Object.fromEntries(Array.from({ length: reply.length / 2 }, (_, at) => [String(reply[2 * at]), reply[2 * at + 1]]));
}

/** @param {unknown} error @param {RegExp} pattern */
export const isReply = (error, pattern) => error instanceof Error && error.name === "ReplyError" && pattern.test(error.message);

/** The last error is that of RELEASE if the queue has been deleted. @param {unknown} error */
export const isStaleToken = (error) => isReply(error, /^(NOCLAIM|EXECABORT .*NOCLAIM|ERR only a job is released)/);

/** Whether the node cannot serve the client now, although another node or a later attempt may. @param {unknown} error */
export const isUnavailable = (error) =>
    isReply(error, /^(CLUSTERDOWN|UNKNOWN|LOADING|UNBLOCKED force unblock) /) ||
    (error instanceof Error && ["MaxRetriesPerRequestError", "AbortError"].includes(error.name));

/** Exponential backoff with jitter. */
export class Backoff {
    #next;
    #longest;

    /** @param {number} first @param {number} longest */
    constructor(first, longest) {
        this.#next = first;
        this.#longest = longest;
    }

    /** Waits, but not beyond `deadline`, a time of `performance.now()`. */
    async pause(deadline = Infinity) {
        await sleep(Math.max(0, Math.min(this.#next * (0.5 + Math.random() / 2), deadline - performance.now())));
        this.#next = Math.min(this.#next * 2, this.#longest);
    }
}

/** Opens a connection for blocking commands, which would delay all other users of `db`. @param {import("ioredis").Redis} db */
export function blockingConnection(db) {
    // Its failures reach the caller through its commands.
    return db.duplicate({ commandTimeout: undefined, socketTimeout: 10 * BLOCK_MS }).on("error", () => {});
}

/** Executes a transaction and returns its replies. Throws the first error among them. @param {import("ioredis").ChainableCommander} transaction */
export async function commit(transaction) {
    const replies = await execute(transaction);
    const failed = replies.find(([error]) => error);
    if (failed) throw failed[0];
    return replies.map(([, reply]) => reply);
}

/** Executes a transaction. If it is aborted, throws the cause. @param {import("ioredis").ChainableCommander} transaction */
export async function execute(transaction) {
    const replies = await transaction.exec().catch((error) => Promise.reject(error.previousErrors?.[0] ?? error));
    if (replies === null) throw new Error("the transaction was aborted, because a watched key has changed");
    return replies;
}
