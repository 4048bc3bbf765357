export { connect };
import { Quorate } from "./quorate.cjs";
export type RedisOptions = import("ioredis").RedisOptions;
/**
 * Returns a client with idempotent retries.
 * @param {string | URL | (string | URL)[]} nodes Each is `host:port`, `redis://user:password@host:port/database`, or `rediss://…` for TLS.
 * @param {Omit<RedisOptions, "host" | "port" | "path" | "keyPrefix"> & { discover?: boolean }} [options] The options of ioredis. Unless
 *     `discover` is false, the client learns the other nodes of the cluster, and uses them when the given ones fail.
 * @returns {Promise<Quorate>}
 */
declare function connect(nodes: string | URL | (string | URL)[], { discover, ...options }?: Omit<RedisOptions, "host" | "port" | "path" | "keyPrefix"> & {
    discover?: boolean;
}): Promise<Quorate>;
