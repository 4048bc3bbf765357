// The transaction that the application fills for a job, a batch of a subscriber or a lock. Not part of the public interface.
//
// It is a pipeline of ioredis that is never executed. Each command passes through its `sendCommand`, and the owner commits the commands.
"use strict";

/** @import { ChainableCommander, Command, Redis } from "ioredis" */

/** These would end the transaction before its acknowledgement, or take over its connection. */
const CONTROL_COMMANDS = /^(multi|exec|discard|watch|reset|quit|monitor|[ps]?subscribe)$/i;
/** The common reads. A handler that awaits or returns one of them expects its reply. */
const READS = new RegExp(
    "^((m|h|hm|json\\.m?)?get|hgetall|h?exists|p?ttl|type|(h|l|x|str)len|h?keys|hvals|lrange|lindex|smembers|sm?ismember|[sz]card|zm?score|zcount" +
        "|z(rev)?ran(k|ge|geby.*)|x(rev)?range|qinfo)$",
    "i",
);

function refuseExec() {
    throw new TypeError("do not execute this transaction: it is committed when the handler returns");
}

function refuseReply() {
    throw new TypeError("a command has no reply until its transaction commits: read with the client");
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
            [Symbol.toPrimitive]: refuseReply,
            defineCommand(/** @type {string} */ name, /** @type {unknown} */ definition) {
                defineCommand.call(pipeline, name, definition);
                const script = pipeline.scriptsSet[name];
                pipeline._shaToScript[script.sha] = script;
            },
        });
    }

    /** The object for the application. @returns {ChainableCommander} */
    get transaction() {
        return this.#pipeline;
    }

    /** Whether a value is the transaction, or the return value of one of its commands. @param {unknown} value */
    isTransaction(value) {
        return value === this.#pipeline || Object.prototype.isPrototypeOf.call(this.#pipeline, /** @type {object} */ (value));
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

    /** @param {Command} command */
    #add(command) {
        if (this.#isClosed) throw new Error("this transaction has ended: add its commands before the handler returns");
        if (CONTROL_COMMANDS.test(command.name)) throw new TypeError(`this transaction cannot contain ${command.name.toUpperCase()}`);
        checkArguments(command);
        this.#pipeline._queue.push(command);

        if (this.#returnsReplies || !READS.test(command.name)) return this.#pipeline;
        // Further commands can be chained on it, but it cannot be awaited.
        return Object.assign(Object.create(this.#pipeline), { then: refuseReply });
    }
}

exports.Recording = Recording;
