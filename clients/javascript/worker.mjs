// A worker that runs the jobs of a queue concurrently.
//
// One connection of its own waits in QPOP. Acknowledgements and renewals use the application's client.
import { clearInterval, clearTimeout, setInterval, setTimeout } from "node:timers";
import { setImmediate as nextTurn } from "node:timers/promises";
import { Claim } from "./claim.mjs";
import { PermanentError, RetryAfter } from "./errors.mjs";
import { Outbox } from "./outbox.mjs";
import { BLOCK_MS, Backoff, blockingConnection, execute, isReply, isStaleToken, optionWords } from "./protocol.mjs";
import { json } from "./serializers.mjs";

/** @import { Word } from "./protocol.mjs" */

/**
 * The argument of a handler.
 * @template [Data=any]
 * @typedef {object} Job
 * @property {string} id
 * @property {string} queue
 * @property {Data} data
 * @property {Buffer} payload The data before deserialization.
 * @property {number} attempts The number of attempts, including this one.
 * @property {Date} due
 * @property {number} token The fencing token of this claim.
 * @property {import("ioredis").ChainableCommander} transaction Its commands take effect exactly once, with the acknowledgement. Do not execute it.
 * @property {AbortSignal} signal Aborted once the worker no longer has the claim. The handler should return early.
 * @property {(value: unknown) => Promise<void>} progress Stores the progress, which `Queue.job` reports. It can have up to 4 KiB.
 */

/**
 * @template [Data=any]
 * @template [Result=any]
 * @typedef {object} WorkerOptions
 * @property {number} [concurrency] The most handlers that run at the same time. The default is 1.
 * @property {number} [visibilityTimeout] The time after which the jobs of a crashed worker are redelivered. The default is 30 s.
 * @property {string} [group] Runs only the jobs of this group.
 * @property {boolean} [keepResults] Whether the return value of the handler is stored as the result. The default is true.
 * @property {number} [prefetch] The most jobs that are claimed ahead while jobs take less than 10 ms. The default is three times `concurrency`.
 * @property {import("./serializers.mjs").Serializer} [serializer]
 * @property {(job: Job<Data>, result: Result) => void} [onCompleted] Called when the server has confirmed a completion.
 * @property {(job: Job<Data>, error: unknown) => void} [onFailed] Called after a failed attempt. The default prints the error.
 * @property {(error: unknown) => void} [onError] Gets all other errors, such as a failed renewal. The default prints them.
 */

const CLAIM_COUNT_MAX = 1000;
const DELAY_MS_MAX = 366 * 86_400_000;
/** Each job that is faster than this lets the next claim take one job ahead. Such jobs would otherwise mostly wait for round trips. */
const SHORT_JOB_MS = 10;
/** Jobs that were claimed ahead return to the queue if the worker starts none of them for this long. */
const PREFETCH_MS_MAX = 1000;

/**
 * Calls a handler for the jobs of a queue. A job completes when its handler returns. An error fails the attempt.
 * @template [Data=any]
 * @template [Result=any]
 */
export class Worker {
    #db;
    #own;
    #handler;
    #options;
    #onCompleted;
    #onFailed;
    #report;
    /** @type {Set<Claim>} All claims, until their acknowledgement has a reply. */
    #claims = new Set();
    /** @type {Claim[]} Claims whose handler has not started. */
    #prefetched = [];
    #running = 0;
    /** The number of short jobs since the last claim. */
    #shortJobs = 0;
    #outbox;
    /** @type {(() => void) | undefined} Wakes the claim loop. */
    #wake;
    #isClosing = false;
    #loop;
    #renewal;
    #prefetchTimer;

    /**
     * Starts the worker.
     * @param {import("ioredis").Redis} db @param {string} queue @param {(job: Job<Data>) => Result | Promise<Result>} handler
     * @param {WorkerOptions<Data, Result>} [options]
     */
    constructor(db, queue, handler, options = {}) {
        const { concurrency = 1, visibilityTimeout = 30_000, group, keepResults = true, prefetch = 3 * concurrency, serializer = json } = options;
        if (![concurrency - 1, prefetch, visibilityTimeout - 1].every((n) => Number.isInteger(n) && n >= 0) || visibilityTimeout > 86_400_000) {
            throw new RangeError("concurrency must be at least 1, prefetch at least 0, and visibilityTimeout between 1 and 86400000");
        }
        this.queue = queue;
        this.#db = db;
        this.#handler = handler;
        this.#options = { concurrency, visibilityTimeout, group, keepResults, prefetch, serializer };
        this.#onCompleted = options.onCompleted;
        this.#onFailed = options.onFailed ?? ((job, error) => console.error(`quorate: job ${job.id} of ${queue} has failed:`, error));
        this.#report = options.onError ?? ((error) => console.error(`quorate: worker of ${queue}:`, error));
        this.#outbox = new Outbox(db, queue);
        this.#own = blockingConnection(db);
        this.#renewal = setInterval(() => this.#renew(), visibilityTimeout / 3);
        this.#prefetchTimer = setTimeout(() => this.#returnPrefetched(), PREFETCH_MS_MAX);
        this.#loop = this.#claimJobs();
    }

    /**
     * Stops claiming jobs, and waits for the running ones. Do not await it in a handler.
     *
     * Returns false if some were still running after `timeout`. Their signals are aborted. Each returns to the queue when its handler ends, or
     * after its visibility timeout.
     */
    async close({ timeout = Infinity } = {}) {
        this.#isClosing = true;
        this.#returnPrefetched();
        this.#wake?.();
        let timer;
        await Promise.race([this.#loop, new Promise((resolve) => timeout < 2 ** 31 && (timer = setTimeout(resolve, timeout)))]);
        clearTimeout(timer);
        clearTimeout(this.#prefetchTimer);
        clearInterval(this.#renewal);
        this.#own.disconnect();
        this.#claims.forEach((claim) => claim.lose());
        return this.#claims.size === 0;
    }

    /** Runs until SIGTERM, SIGINT or `close`, and then closes the worker. A second signal has its usual effect. */
    async closeOnSignal({ timeout = Infinity } = {}) {
        let stop = () => {};
        const signalled = new Promise((resolve) => (stop = () => resolve(undefined)));
        process.on("SIGTERM", stop).on("SIGINT", stop);
        await Promise.race([signalled, this.#loop]);
        process.off("SIGTERM", stop).off("SIGINT", stop);
        return this.close({ timeout });
    }

    /** Supports `await using`. */
    async [Symbol.asyncDispose]() {
        await this.close();
    }

    /** The number of jobs to claim now. */
    #room() {
        const { concurrency, prefetch } = this.#options;
        const wanted = concurrency + Math.min(prefetch, this.#shortJobs) - this.#running - this.#prefetched.length;
        // Slow acknowledgements slow down the claims.
        return Math.min(wanted, 3 * (concurrency + prefetch) - this.#claims.size, CLAIM_COUNT_MAX);
    }

    #changed() {
        return new Promise((resolve) => (this.#wake = () => resolve(undefined)));
    }

    async #claimJobs() {
        const { visibilityTimeout, group, serializer } = this.#options;
        for (let backoff; !this.#isClosing; await nextTurn()) {
            const count = this.#room();
            if (count <= 0) {
                await this.#changed();
                continue;
            }
            this.#shortJobs = 0;
            try {
                const words = [this.queue, visibilityTimeout, ...optionWords({ GROUP: group, COUNT: count, BLOCK: BLOCK_MS })];
                for (const reply of /** @type {any} */ (await this.#own.callBuffer("QPOP", words)) ?? []) {
                    const claim = new Claim(this.#db, this.queue, serializer, reply);
                    this.#claims.add(claim);
                    this.#prefetched.push(claim);
                }
                backoff = undefined;
            } catch (error) {
                if (this.#isClosing) break;
                this.#report(error);
                await (backoff ??= new Backoff(50, 2000)).pause();
            }
            if (this.#isClosing) this.#returnPrefetched();
            this.#startJobs();
        }
        while (this.#claims.size > 0) await this.#changed();
    }

    #startJobs() {
        while (this.#running < this.#options.concurrency && this.#prefetched.length > 0) {
            const claim = /** @type {Claim} */ (this.#prefetched.shift());
            if (claim.isLost) this.#forget(claim);
            else this.#run(claim);
        }
        if (this.#prefetched.length > 0) this.#prefetchTimer.refresh();
    }

    /** @param {Claim} claim */
    async #run(claim) {
        this.#running++;
        const started = performance.now();
        let hasSlot = true;
        const freeSlot = () => {
            if (!hasSlot) return;
            hasSlot = false;
            this.#running--;
            this.#startJobs();
            this.#wake?.();
        };
        /** @type {() => unknown} */
        let announce = () => {};
        try {
            // A handler that throws at once must not make `freeSlot` recurse through all prefetched jobs.
            await undefined;
            const result = await this.#handler(claim);
            if (performance.now() - started < SHORT_JOB_MS) this.#shortJobs++;
            // The next job must see the writes of this one, so a transaction keeps the slot until it has a reply.
            if (!claim.openTransaction) freeSlot();
            // After the loss of its claim, the handler may have returned early.
            if (claim.isLost) await this.#release(claim, ["SILENT"]);
            else {
                await this.#acknowledge(claim, result);
                announce = () => this.#onCompleted?.(claim, result);
            }
        } catch (error) {
            await this.#release(claim, claim.isLost ? ["SILENT"] : failureWords(error));
            announce = () => this.#onFailed(claim, error);
        }
        freeSlot();
        this.#forget(claim);
        try {
            await announce();
        } catch (error) {
            this.#report(error);
        }
    }

    /** @param {Claim} claim @param {Result} result */
    async #acknowledge(claim, result) {
        /** @type {Word[]} */
        const args = [claim.token];
        const name = this.#options.keepResults ? "QCOMPLETE" : "QACK";
        try {
            if (this.#options.keepResults) args.push(this.#options.serializer.serialize(result));
        } catch (error) {
            throw new PermanentError(`the result cannot be serialized: ${error}`, { cause: error });
        }
        if (claim.openTransaction) {
            for (const [error] of await execute(claim.openTransaction.call(name, [this.queue, ...args]))) if (error) this.#report(error);
            return;
        }
        try {
            await this.#outbox.send(name, args);
        } catch (error) {
            if (!isReply(error, /^OOM/)) throw error;
            // The result is dropped. A queue that has filled the memory could otherwise never shrink.
            this.#report(error);
            await this.#outbox.send("QACK", [claim.token]);
        }
    }

    /** If this fails, the job waits for its visibility timeout. @param {Claim} claim @param {Word[]} words */
    async #release(claim, words) {
        await this.#outbox.send("RELEASE", [claim.token, ...words]).catch((error) => isStaleToken(error) || this.#report(error));
    }

    #returnPrefetched() {
        this.#shortJobs = 0;
        for (const claim of this.#prefetched.splice(0)) this.#release(claim, ["SILENT"]).then(() => this.#forget(claim));
    }

    /** @param {Claim} claim */
    #forget(claim) {
        this.#claims.delete(claim);
        this.#wake?.();
    }

    #renew() {
        for (const claim of this.#claims) {
            if (claim.isLost) continue;
            this.#outbox.send("EXTEND", [claim.token, this.#options.visibilityTimeout]).catch((error) => {
                if (!isStaleToken(error)) this.#report(error);
                else if (this.#claims.has(claim)) claim.lose();
            });
        }
    }
}

/** The options of RELEASE for a failed attempt. @param {unknown} error */
function failureWords(error) {
    const reason = error instanceof Error ? error.message || error.name : String(error);
    const delay = error instanceof RetryAfter ? Math.min(Math.max(Math.ceil(error.delay) || 0, 0), DELAY_MS_MAX) : undefined;
    return [error instanceof PermanentError ? "FATAL" : "FAIL", ...optionWords({ DELAY: delay, REASON: reason.slice(0, 1000) })];
}
