// The transaction that the application fills for a job, a batch of a subscriber or a lock. Not part of the public interface.
//
// It is a pipeline of ioredis that is never executed. Each command passes through its `sendCommand`, and the owner commits the commands.
// The application gets only the proxies of placeholder.cjs, because the pipeline holds the client and its password.
"use strict";
const { commandOf, guard, noReply } = require("./placeholder.cjs");
const { READS } = require("./reads.cjs");

/** @import { ChainableCommander, Command, Redis } from "ioredis" */

/** These would end the transaction before its acknowledgement, or take over its connection. */
const CONTROL_COMMANDS = /^(multi|exec|discard|watch|reset|quit|monitor|[ps]?subscribe)$/i;

/** These can change the reply to a read without naming its key. */
const UNKEYED_WRITES = /^(eval|evalsha|fcall|select|swapdb|flushdb|flushall)$/i;

/** The keys of a read, or none if they are unknown. @param {Command} read */
function keysOf(read) {
    const { name, args } = read;
    // ioredis does not know the commands of modules.
    if (/^json\.mget$/i.test(name)) return args.slice(0, -1);
    if (/^(json\.(?!debug)|bf\.|cf\.)/i.test(name)) return args.slice(0, 1);

    const hasPatterns = /^sort_ro$/i.test(name) && args.slice(1).some((arg) => /^(by|get)$/i.test(String(arg)));
    return hasPatterns ? [] : read.getKeys();
}

/** Whether the reply to a read may depend on an earlier command of its transaction. @param {Command} read @param {Command} earlier */
function dependsOn(read, earlier) {
    if (READS.has(earlier.name.toLowerCase())) return false;
    const keys = keysOf(read).map(String);
    return keys.length === 0 || UNKEYED_WRITES.test(earlier.name) || earlier.args.some((arg) => keys.includes(String(arg)));
}

function refuseExec() {
    throw new TypeError("do not execute this transaction: it is committed when the handler returns");
}

/** If ioredis cannot convert an argument, it keeps the value, and later throws in the middle of sending the transaction. @param {Command} command */
function checkArguments({ name, args, promise }) {
    if (args.every((arg) => typeof arg === "string" || Buffer.isBuffer(arg))) return;
    promise.catch(() => {});
    // This repeats the error of the conversion, if it had one.
    args.forEach(String);
    throw new TypeError(`the arguments of ${name.toUpperCase()} are not valid`);
}

class Recording {
    #db;
    #returnsReplies;
    #isClosed = false;
    /** @type {any} */
    #pipeline;
    /** @type {ChainableCommander} */
    #transaction;
    /** @type {Set<unknown>} The placeholders that an `await` of a read has given. */
    #awaitedReads = new Set();

    /** @param {Redis} db @param {{ returnsReplies?: boolean }} [options] Whether the application gets the replies after the commit. */
    constructor(db, { returnsReplies = false } = {}) {
        this.#db = db;
        this.#returnsReplies = returnsReplies;
        const pipeline = /** @type {any} */ (db.multi());
        const { defineCommand } = pipeline;
        this.#pipeline = Object.assign(pipeline, {
            sendCommand: (/** @type {Command} */ command) => this.#add(command),
            exec: refuseExec,
            execBuffer: refuseExec,
            defineCommand(/** @type {string} */ name, /** @type {unknown} */ definition) {
                defineCommand.call(pipeline, name, definition);
                const script = pipeline.scriptsSet[name];
                pipeline._shaToScript[script.sha] = script;
            },
        });
        this.#transaction = guard(pipeline, (command, placeholder) => this.#awaitRead(command, placeholder));
    }

    /** The object for the application. @returns {ChainableCommander} */
    get transaction() {
        return this.#transaction;
    }

    /**
     * Throws if the application has awaited a read, whose placeholder it may have taken for a true condition.
     * An async function also awaits what it returns, and that is safe.
     * @param {unknown} returned The return value of the function that has filled the transaction.
     */
    checkAwaitedReads(returned) {
        for (const value of [returned].flat()) this.#awaitedReads.delete(value);
        this.#refuseAwaitedReads();
    }

    /** Later commands throw an error. */
    close() {
        this.#isClosed = true;
    }

    /** The commands after MULTI. @returns {Command[]} */
    commands() {
        /** @type {Command[]} */
        const commands = this.#pipeline._queue.slice(1);
        const select = commands.filter(({ name }) => /^select$/i.test(name)).at(-1);
        if (select && Number(select.args[0]) !== Number(this.#db.condition?.select ?? this.#db.options.db)) {
            throw new TypeError("a transaction with SELECT must end in the database of its client");
        }
        return commands;
    }

    /** The commands in a form that can be sent again, or from another process. @returns {import("./transactions.cjs").RecordedCommand[]} */
    recorded() {
        return this.commands().map((/** @type {any} */ { name, args, callback, resolve }) => {
            // The node may not have loaded a script of `defineCommand`.
            const script = name === "evalsha" && this.#pipeline._shaToScript[args[0]];
            // As in any transaction of ioredis, the callback of a command gets this reply.
            if (callback || script) resolve("QUEUED");
            return script ? ["eval", [script.lua, ...args.slice(1)]] : [name, args];
        });
    }

    /**
     * Under a lock, the application may want the value now, or only among the replies of the commit. So the read is also sent at once,
     * unless it would miss a queued write.
     * @param {Command} command @param {unknown} placeholder
     */
    #awaitRead(command, placeholder) {
        if (!this.#returnsReplies) throw noReply(command.name);

        /** @type {Command[]} */
        const queue = this.#pipeline._queue;
        if (queue.slice(1, queue.indexOf(command)).some((earlier) => dependsOn(command, earlier))) {
            this.#awaitedReads.add(placeholder);
            return placeholder;
        }

        // The arguments already have the client's `keyPrefix`.
        const { constructor, name, args, replyEncoding } = /** @type {any} */ (command);
        return this.#db.sendCommand(new constructor(name, args, { replyEncoding }));
    }

    #refuseAwaitedReads() {
        for (const value of this.#awaitedReads) throw noReply(commandOf(value));
    }

    /** @param {Command} command */
    #add(command) {
        if (this.#isClosed) throw new Error("this transaction has ended: add its commands before the handler returns");
        this.#refuseAwaitedReads();
        const name = command.name.toLowerCase();
        // The transaction has already begun.
        if (name === "multi" && command.args.length === 0) return this.#pipeline;

        if (CONTROL_COMMANDS.test(name)) throw new TypeError(`this transaction cannot contain ${name.toUpperCase()}`);
        checkArguments(command);
        // A callback gets only "QUEUED".
        if (READS.has(name) && /** @type {any} */ (command).callback) throw noReply(name);
        this.#pipeline._queue.push(command);
        return this.#pipeline;
    }
}

exports.Recording = Recording;
