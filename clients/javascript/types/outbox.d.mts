import type { Word } from "./protocol.mjs";
export type Request = {
    name: string;
    args: Word[];
    resolve(reply: unknown): void;
    reject(error: unknown): void;
};
export declare class Outbox {
    #private;
    /** @param {import("ioredis").Redis} db @param {string} queue */
    constructor(db: import("ioredis").Redis, queue: string);
    /** Sends a command on the queue. @param {string} name @param {Word[]} args The arguments after the key. */
    send(name: string, args: Word[]): Promise<any>;
}
