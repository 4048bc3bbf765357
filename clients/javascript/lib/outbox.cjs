// Sends the commands of a worker in one pipeline per turn of the event loop. Not part of the public interface.
"use strict";
const { load } = require("./modules.cjs");
const { setImmediate: nextTurn } = load("node:timers/promises");
const { BATCH_JOBS_MAX, asObject, isRefusal, isReply, isTransportError, isUnsupported } = require("./protocol.cjs");
const { execute } = require("./transactions.cjs");

/** @import { Word } from "./protocol.cjs" */
/** @typedef {{ name: string, args: Word[], resolve(reply: unknown): void, reject(error: unknown): void }} Request */

/** The commands that complete many jobs, by the command for one job. One of them costs the client and the server much less than many. */
const BATCH_COMMANDS = { QACK: "QMACK", QCOMPLETE: "QMCOMPLETE" };
/** A longer result gets a command of its own, which keeps a batch small. */
const BATCH_RESULT_LENGTH_MAX = 1024;

class Outbox {
    #db;
    #queue;
    #visibilityTimeout;
    /** @type {Request[]} */
    #requests = [];
    /** False if the cluster version or the user's permissions allow no batches. */
    #mayBatch = true;
    /** False if the user lacks the permission for QINFO. */
    #mayCheckPause = true;
    /** @type {Promise<void> | undefined} */
    #nextTurn;
    /** @type {Promise<boolean> | undefined} The reply to the QINFO that the next flush sends. */
    #pauseCheck;

    /** @param {import("ioredis").Redis} db @param {string} queue @param {number} visibilityTimeout */
    constructor(db, queue, visibilityTimeout) {
        this.#db = db;
        this.#queue = queue;
        this.#visibilityTimeout = visibilityTimeout;
    }

    /** Sends a command on the queue. @param {string} name @param {Word[]} args The arguments after the key. For QSTART, one token. */
    send(name, args) {
        if (this.#requests.length === 0) process.nextTick(() => this.#flush());
        return new Promise((resolve, reject) => this.#requests.push({ name, args, resolve, reject }));
    }

    /** Its callers continue together, so their commands share a batch. */
    nextTurn() {
        return (this.#nextTurn ??= nextTurn().then(() => (this.#nextTurn = undefined)));
    }

    /** Whether the queue is paused. The callers of one tick share a command. */
    isPaused() {
        if (!this.#mayCheckPause) return Promise.resolve(false);
        return (this.#pauseCheck ??= this.send("QINFO", []).then(
            (reply) => Number(asObject(reply)?.paused) === 1,
            (error) => {
                if (isTransportError(error) || isRefusal(error)) throw error;
                this.#mayCheckPause = !isReply(error, /^NOPERM/);
                return false;
            },
        ));
    }

    #flush() {
        this.#pauseCheck = undefined;
        const starts = this.#requests.filter(({ name }) => name === "QSTART");
        let requests = this.#requests.splice(0).filter(({ name }) => name !== "QSTART");
        while (starts.length > 0) this.#sendStarts(starts.splice(0, BATCH_JOBS_MAX));
        for (const [single, many] of this.#mayBatch ? Object.entries(BATCH_COMMANDS) : []) {
            /** @param {Request} request */
            const fits = ({ name, args: [, result = ""] }) => name === single && /** @type {string} */ (result).length <= BATCH_RESULT_LENGTH_MAX;
            const batched = requests.filter(fits);
            if (batched.length < 2) continue;
            requests = requests.filter((request) => !fits(request));
            while (batched.length > 0) this.#sendBatch(many, batched.splice(0, BATCH_JOBS_MAX));
        }
        if (requests.length > 0) this.#sendEach(requests);
    }

    /** @param {Request[]} requests */
    #sendStarts(requests) {
        this.#db.call("QSTART", [this.#queue, this.#visibilityTimeout, ...requests.map(({ args }) => args[0])]).then(
            (replies) => requests.forEach(({ resolve }, at) => resolve(/** @type {unknown[]} */ (replies)[at])),
            (error) => requests.forEach(({ reject }) => reject(error)),
        );
    }

    /** @param {string} name @param {Request[]} requests */
    async #sendBatch(name, requests) {
        let failed;
        try {
            const replies = /** @type {unknown[]} */ (await this.#db.call(name, [this.#queue, ...requests.flatMap(({ args }) => args)]));
            failed = requests.filter((request, at) => (Number(replies[at]) === 1 ? request.resolve(1) : true));
        } catch (error) {
            if (isTransportError(error)) return requests.forEach(({ reject }) => reject(error));
            if (isUnsupported(error)) this.#mayBatch = false;
            failed = requests;
        }
        // The command for one job gets the error for that job.
        if (failed.length > 0) await this.#sendEach(failed);
    }

    /** @param {Request[]} requests */
    async #sendEach(requests) {
        const pipeline = this.#db.pipeline();
        for (const { name, args } of requests) pipeline.call(name, [this.#queue, ...args]);
        const replies = await execute(pipeline).catch((error) => requests.map(() => [error]));
        replies.forEach(([error, reply], at) => (error ? requests[at].reject(error) : requests[at].resolve(reply)));
    }
}

exports.Outbox = Outbox;
