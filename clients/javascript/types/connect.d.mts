import { Quorate } from "./quorate.mjs";
export type RedisOptions = import("ioredis").RedisOptions;
/**
 * Returns a client with idempotent retries for the nodes at these addresses (`host:port`).
 * @param {string | string[]} nodes
 * @param {Omit<RedisOptions, "host" | "port" | "path" | "keyPrefix">} [options] The options of ioredis.
 * @returns {Promise<Quorate>}
 */
export declare function connect(nodes: string | string[], options?: Omit<RedisOptions, "host" | "port" | "path" | "keyPrefix">): Promise<Quorate>;
