export { Lock };
export { withLock };
export type LockOptions = {
    ttl?: number;
    timeout?: number;
};
/** @typedef {{ ttl?: number, timeout?: number }} LockOptions `ttl` defaults to 30 s. Without `timeout` the wait has no limit. With 0 there is one attempt. */
/** A lock that expires `ttl` after its holder has stopped renewing it. It is not reentrant. */
declare class Lock {
    #private;
    name: string;
    /** The fencing token. It is greater than that of every earlier holder. */
    token: number;
    /** @private @param {import("ioredis").Redis} db @param {string} name @param {number} token @param {number} ttl */
    private constructor();
    /**
     * Waits for the lock and starts to renew it. Throws a TimeoutError after `timeout`.
     * @param {import("ioredis").Redis} db @param {string} name @param {LockOptions} [options]
     */
    static acquire(db: import("ioredis").Redis, name: string, { ttl, timeout, ...unknown }?: LockOptions): Promise<Lock>;
    /**
     * Aborted if the lock is lost, or could not be renewed in time. Use it to stop early. Only the token protects writes.
     * @returns {AbortSignal}
     */
    get signal(): AbortSignal;
    /**
     * Runs the commands that `build` adds if the lock is still held, and returns their replies. Otherwise it changes nothing and throws LockLost.
     * @param {(transaction: import("ioredis").ChainableCommander) => unknown} build
     */
    transaction(build: (transaction: import("ioredis").ChainableCommander) => unknown): Promise<unknown[]>;
    /** Releases the lock. Throws LockLost if it was lost. A second call does nothing. */
    release(): Promise<void>;
    /** Supports `await using`. */
    [Symbol.asyncDispose](): Promise<void>;
}
/**
 * Runs `action` under a lock. Throws LockLost afterwards if the lock was lost in the meantime.
 * @template T
 * @param {import("ioredis").Redis} db @param {string} name @param {(lock: Lock) => T | Promise<T>} action @param {LockOptions} [options]
 * @returns {Promise<T>}
 */
declare function withLock<T>(db: import("ioredis").Redis, name: string, action: (lock: Lock) => T | Promise<T>, options?: LockOptions): Promise<T>;
