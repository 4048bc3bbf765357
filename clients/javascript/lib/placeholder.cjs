// What the application gets of a recorded transaction. Not part of the public interface.
//
// A queued command returns a placeholder for its reply. The application can chain commands on it, await it, return it or discard it. Any
// other use throws, except for a condition and `===`, which JavaScript does not let an object observe.
"use strict";
const { READS } = require("./reads.cjs");

/** @import { Command } from "ioredis" */
/** @typedef {(command: Command, placeholder: unknown) => unknown} OnAwaitedRead Returns the value of an `await` of a read, or throws. */

/** @type {WeakMap<object, string | undefined>} The transactions and the placeholders, with the command of each placeholder. */
const guarded = new WeakMap();
/** The reply to these has no length, so that of a chain that ends with one means the transaction. */
const WITHOUT_LENGTH = /^(decr|decrby|del|p?expire|hdel|hincrby|hset|incr|incrby|[lr]push|lrem|ltrim|mset|publish|[sz]add|setex|[sz]rem|unlink)$/;
let isEncodingResult = false;

/** @param {string} [command] */
function noReply(command) {
    return new TypeError(`${command?.toUpperCase() ?? "a command"} has no reply until its transaction commits: read with the client`);
}

/** Whether a value is a transaction or a placeholder. @param {any} value */
function isGuarded(value) {
    return guarded.has(value);
}

/** The command of a placeholder. @param {any} placeholder */
function commandOf(placeholder) {
    return guarded.get(placeholder);
}

/**
 * Runs a serializer for which the placeholder of a write is `null`. A handler such as `job => keys.map(key => job.transaction.incr(key))`
 * returns placeholders without using them.
 * @template T @param {() => T} serialize
 */
function withNullPlaceholders(serialize) {
    isEncodingResult = true;
    try {
        return serialize();
    } finally {
        isEncodingResult = false;
    }
}

/** The target of the proxies. `console.log` shows it, and `util.format` converts it with this method. */
class Transaction {
    toString() {
        return `${this}`;
    }
}

/** The traps of one proxy. */
class Traps {
    #pipeline;
    #onAwaitedRead;
    #command;
    #name;
    #isAwaited;

    /**
     * @param {any} pipeline @param {OnAwaitedRead} onAwaitedRead
     * @param {Command} [command] Without it, the proxy is the transaction itself. @param {boolean} [isAwaited]
     */
    constructor(pipeline, onAwaitedRead, command, isAwaited = false) {
        this.#pipeline = pipeline;
        this.#onAwaitedRead = onAwaitedRead;
        this.#command = command;
        this.#name = command?.name.toLowerCase();
        this.#isAwaited = isAwaited;
    }

    /** @returns {any} */
    createProxy() {
        const proxy = new Proxy(new Transaction(), this);
        guarded.set(proxy, this.#name);
        return proxy;
    }

    /** @param {object} target @param {string | symbol} name */
    get(target, name) {
        if (name === "then") return this.#isRead && !this.#isAwaited ? this.#awaitRead.bind(this) : undefined;
        if (name === "toJSON") return () => (isEncodingResult && !this.#isRead ? null : this.#refuse());
        if (name === Symbol.toPrimitive || name === "toString" || name === "toLocaleString" || name === "valueOf") return () => this.#refuse();
        // Libraries read these to find the type of a value.
        if (name === "constructor" || name === Symbol.toStringTag) return Reflect.get(target, name);

        const member = this.#pipeline[name];
        if (typeof member === "function") return (/** @type {unknown[]} */ ...args) => this.#call(member, args);
        if (name !== "length" || !this.#hasReplyWithoutLength) this.#refuseIfPlaceholder();
        return member;
    }

    /** @param {object} _ @param {string | symbol} name @param {unknown} value */
    set(_, name, value) {
        this.#refuseIfPlaceholder();
        return Reflect.set(this.#pipeline, name, value);
    }

    /** @param {object} _ @param {string | symbol} name */
    has(_, name) {
        this.#refuseIfPlaceholder();
        return name in this.#pipeline;
    }

    ownKeys() {
        this.#refuseIfPlaceholder();
        return [];
    }

    get #hasReplyWithoutLength() {
        if (this.#name === "set") return !this.#command?.args.slice(2).some((arg) => /^get$/i.test(String(arg)));
        return WITHOUT_LENGTH.test(this.#name ?? "");
    }

    get #isRead() {
        return READS.has(this.#name ?? "");
    }

    /** @param {Function} method @param {unknown[]} args */
    #call(method, args) {
        // With `keyPrefix`, ioredis would also report the failed conversion as an unhandled rejection.
        const misused = args.flat().find(isGuarded);
        if (misused) throw noReply(commandOf(misused));

        const queue = this.#pipeline._queue;
        const lengthBefore = queue.length;
        const returned = method.apply(this.#pipeline, args);
        if (returned !== this.#pipeline) return returned;

        const command = queue.length > lengthBefore ? queue.at(-1) : undefined;
        return new Traps(this.#pipeline, this.#onAwaitedRead, command).createProxy();
    }

    /** @param {(value: unknown) => void} resolve */
    #awaitRead(resolve) {
        const command = /** @type {Command} */ (this.#command);
        resolve(this.#onAwaitedRead(command, new Traps(this.#pipeline, this.#onAwaitedRead, command, true).createProxy()));
    }

    #refuseIfPlaceholder() {
        if (this.#command !== undefined) this.#refuse();
    }

    /** @returns {never} */
    #refuse() {
        throw noReply(this.#name);
    }
}

/**
 * Returns the transaction for the application.
 * @param {unknown} pipeline @param {OnAwaitedRead} onAwaitedRead
 * @returns {import("ioredis").ChainableCommander}
 */
function guard(pipeline, onAwaitedRead) {
    return new Traps(pipeline, onAwaitedRead).createProxy();
}

exports.commandOf = commandOf;
exports.guard = guard;
exports.isGuarded = isGuarded;
exports.noReply = noReply;
exports.withNullPlaceholders = withNullPlaceholders;
