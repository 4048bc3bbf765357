// A connection for blocking commands, which would delay all other users of the application's client. Not part of the public interface.
"use strict";
const { isReply, isTransportError } = require("./protocol.cjs");
const { StallDetector } = require("./stall_detector.cjs");

/** @import { Redis } from "ioredis" */
/** @import { Word } from "./protocol.cjs" */

/** The longest BLOCK of one command. A worker or a subscriber notices a request to stop after this time. */
const BLOCK_MS = 1000;

/** It sends one command at a time, and connects on demand. */
class BlockingConnection {
    #db;
    /** @type {Redis | undefined} */
    #connection;
    /** @type {((error: Error) => void) | undefined} */
    #reject;
    /** @type {string | undefined} */
    #session;
    #number = 1;

    /** @param {Redis} db */
    constructor(db) {
        this.#db = db;
    }

    /** @param {string} name @param {Word[]} args @param {"call" | "callBuffer"} method @returns {Promise<any>} */
    send(name, args, method = "callBuffer") {
        const connection = this.#connection && this.#connection.status !== "end" ? this.#connection : this.#open();
        return new Promise((resolve, reject) => {
            this.#reject = reject;
            connection[method](name, args).then(resolve, reject);
        });
    }

    /** Sends a command with ONCE. After a transport error, the caller repeats the command or calls `close`. @param {string} name @param {Word[]} args */
    async sendOnce(name, args) {
        this.#session ??= String(await this.send("ONCE", []));
        try {
            const reply = await this.send("ONCE", [this.#session, this.#number, name, ...args]);
            this.#number++;
            return reply;
        } catch (error) {
            if (isReply(error, /^(FORGOTTEN|NOPERM this ONCE)/)) this.#session = undefined;
            else if (!isTransportError(error) || isReply(error, /^(ERR the command was|UNBLOCKED)/)) this.#number++;
            throw error;
        }
    }

    /** Fails the command in flight. ioredis would leave it pending between two connection attempts. */
    close() {
        this.#connection?.disconnect();
        this.#reject?.(new Error("Connection is closed."));
        this.#connection = this.#session = this.#reject = undefined;
    }

    #open() {
        const { options, condition } = this.#db;
        const connection = this.#db.duplicate({
            db: condition?.select ?? options.db,
            commandTimeout: undefined,
            socketTimeout: options.socketTimeout ?? 10_000,
            disconnectTimeout: 0,
            enableOfflineQueue: true,
            enableAutoPipelining: false,
            autoResendUnfulfilledCommands: true,
        });
        // A plain ioredis client has no detector yet.
        new StallDetector().watch(connection);
        // Its failures reach the caller through its commands.
        return (this.#connection = connection.on("error", () => {}));
    }
}

exports.BLOCK_MS = BLOCK_MS;
exports.BlockingConnection = BlockingConnection;
