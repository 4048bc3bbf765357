// A worker's claim on one job. Not part of the public interface: handlers see it as a `Job`.
"use strict";
const { PermanentError } = require("./errors.cjs");
const { checkReturned } = require("./options.cjs");
const { isGuarded } = require("./placeholder.cjs");
const { START_WITHIN_MS } = require("./protocol.cjs");
const { Recording } = require("./recording.cjs");

/** @typedef {[number, Buffer, Buffer, number, number, Buffer?, Buffer?, number?, number?]} Delivery An element of the reply to QPOP. */

/**
 * What the claims of a worker have in common.
 * @typedef {object} Context
 * @property {import("ioredis").Redis} db
 * @property {string} queue
 * @property {import("./serializers.cjs").Serializer} serializer
 * @property {(claim: Claim, progress: string | Buffer) => Promise<unknown>} storeProgress
 */

class Claim {
    #context;
    #delivery;
    /** @type {{ value: any } | undefined} */
    #data;
    // Most jobs need no transaction and no signal, and creating either costs more than a short job.
    /** @type {Recording | undefined} */
    #recording;
    #hasReturned = false;
    /** @type {AbortController | undefined} */
    #abort;
    isLost = false;
    /** @type {"prefetched" | "starting" | "running" | "finishing"} */
    phase = "prefetched";
    /** Whether the server is known to have counted the attempt. */
    isCounted;
    /** The time at which the handler was called. */
    started = 0;
    /** The time at which a reply has last shown the claim in a queue that is not paused. */
    confirmed = -Infinity;

    /** @param {Context} context @param {Delivery} delivery @param {number} requested The time at which QPOP was sent. */
    constructor(context, delivery, requested) {
        const [token, id, payload, attempts, dueMs, uid, task, maxAttempts, mustConfirm] = delivery;
        this.#context = context;
        this.#delivery = delivery;
        this.queue = context.queue;
        this.token = Number(token);
        this.id = id.toString();
        this.uid = uid?.toString() ?? this.id;
        this.task = task?.toString() ?? "";
        this.payload = payload;
        this.attempts = Number(attempts);
        this.maxAttempts = maxAttempts === undefined ? undefined : Number(maxAttempts);
        this.due = new Date(Number(dueMs));
        this.requested = requested;
        /** False for QPOP without REQUEST, which counts the attempt itself. */
        this.usesStart = uid !== undefined;
        this.isCounted = !this.usesStart;
        this.mustConfirm = Number(mustConfirm) === 1;
    }

    get isOutdated() {
        return performance.now() - this.confirmed >= START_WITHIN_MS;
    }

    get delivery() {
        return this.#delivery;
    }

    get data() {
        try {
            return (this.#data ??= { value: this.#context.serializer.deserialize(this.payload) }).value;
        } catch (error) {
            throw new PermanentError(`the payload cannot be deserialized: ${error}`, { cause: error });
        }
    }

    get transaction() {
        this.#recording ??= new Recording(this.#context.db);
        if (this.#hasReturned) this.#recording.close();
        return this.#recording.transaction;
    }

    /** @returns {AbortSignal} */
    get signal() {
        return (this.#abort ??= new AbortController()).signal;
    }

    /** It is bound, because a handler can take it out of the job: `({ data, progress }) => …`. @param {unknown} value */
    progress = (value) => {
        const stored = (async () => void (await this.#context.storeProgress(this, this.#context.serializer.serialize(value))))();
        // A handler need not await it, and the cancellation of its job must not end the process with an unhandled rejection.
        stored.catch(() => {});
        return stored;
    };

    /** Ends the time in which the handler can add commands. */
    closeTransaction() {
        this.#hasReturned = true;
        this.#recording?.close();
    }

    /** The commands that the handler has added to the transaction. */
    commands() {
        return this.#recording?.recorded() ?? [];
    }

    /** A handler such as `job => job.transaction.incr(key)` has no result. @param {any} returned */
    resultOf(returned) {
        return isGuarded(returned) ? undefined : checkReturned(returned);
    }

    /** @param {Error} [reason] */
    lose(reason) {
        this.isLost = true;
        (this.#abort ??= new AbortController()).abort(reason);
    }
}

exports.Claim = Claim;
