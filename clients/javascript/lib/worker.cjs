// A worker that runs the jobs of a queue concurrently.
//
// One connection of its own waits in QPOP. Acknowledgements and renewals use the application's client.
// A claim uses no attempt until QSTART, which the worker sends once the job has a free slot.
// If a claim has waited, the worker asks with QINFO whether the queue has been paused meanwhile.
"use strict";
const { load } = require("./modules.cjs");
const { clearInterval, clearTimeout, setInterval, setTimeout } = load("node:timers");
const { setImmediate: nextTurn } = load("node:timers/promises");
const { BLOCK_MS } = require("./blocking_connection.cjs");
const { Claim } = require("./claim.cjs");
const { Claimer } = require("./claimer.cjs");
const { definitionOf, handlerFor } = require("./definitions.cjs");
const { TimeLimitExceeded } = require("./errors.cjs");
const { checkHandler, checkTimeLimit, warnUnknown } = require("./options.cjs");
const { encodeResult } = require("./outcomes.cjs");
const { ProcessPool } = require("./process_pool.cjs");
const { BATCH_JOBS_MAX, isClosed } = require("./protocol.cjs");
const { Reporter } = require("./reporter.cjs");
const { json } = require("./serializers.cjs");
const { untilSignal } = require("./signals.cjs");
const { Backoff, endsWithin, trackArrival } = require("./timing.cjs");

/** @import { Child } from "./process_pool.cjs" */

/**
 * The argument of a handler.
 * @template [Data=any]
 * @typedef {object} Job
 * @property {string} id
 * @property {string} uid Names exactly this job. Before cluster version 8, it is the ID.
 * @property {string} task Empty if the job names no task.
 * @property {string} queue
 * @property {Data} data
 * @property {Buffer} payload The data before deserialization.
 * @property {number} attempts The number of attempts, including this one.
 * @property {number | undefined} maxAttempts Unknown before cluster version 8.
 * @property {Date} due
 * @property {number} token The fencing token of this claim.
 * @property {import("ioredis").ChainableCommander} transaction Its commands take effect exactly once, with the acknowledgement. `exec` throws.
 * @property {AbortSignal} signal Aborted when the job is cancelled, exceeds its time limit or loses its claim. The handler should return early.
 * @property {(value: unknown) => Promise<void>} progress Stores the progress, which `Queue.job` reports. It can have up to 4 KiB.
 */

/**
 * @template [Data=any]
 * @template [Result=any]
 * @typedef {(job: Job<Data>) => Result | Promise<Result>} Handler
 */

/**
 * @template [Data=any]
 * @template [Result=any]
 * @typedef {object} WorkerOptions
 * @property {number} [concurrency] The most handlers that run at the same time. The default is 1.
 * @property {number} [visibilityTimeout] The time after which the jobs of a crashed worker are redelivered. The default is 30 s.
 * @property {number} [timeLimit] An attempt fails after this time. Its signal is aborted, or its child process is killed.
 * @property {string | URL} [processes] Runs the handlers in child processes, which load this module. It exports the Queue with its tasks, or
 *     a handler as its default.
 * @property {string} [group] Runs only the jobs of this group.
 * @property {boolean} [keepResults] Whether the return value of the handler is stored as the result. The default is true.
 * @property {number} [prefetch] The most jobs that are claimed ahead while jobs take less than 10 ms. The default is three times `concurrency`.
 * @property {import("./serializers.cjs").Serializer} [serializer]
 * @property {(job: Job<Data>, result: Result) => void} [onCompleted] Called when the server has confirmed a completion.
 * @property {(job: Job<Data>, error: unknown) => void} [onFailed] Called after a failed attempt. The default prints the error.
 * @property {(error: unknown) => void} [onError] Gets all other errors, such as a failed renewal. The default prints them.
 */

/** Each job that is faster than this lets the next claim take one job ahead. Such jobs would otherwise mostly wait for round trips. */
const SHORT_JOB_MS = 10;
/** Jobs that were claimed ahead return to the queue if the worker starts none of them for this long. */
const PREFETCH_MS_MAX = 1000;
/** A worker notices a cancellation after this time. */
const RENEWAL_MS_MAX = 1000;
/** After the timeout of `close`, handlers have this long to react to their signals before their jobs return to the queue. */
const ABORT_GRACE_MS = 100;
/** The time for which `close` waits for the replies that no job depends on. */
const CLOSE_REPLY_MS = 2000;

/** The number of handlers that all workers have started or seen return. They share the event loop. */
let handlerEvents = 0;

/**
 * Calls a handler for the jobs of a queue. A job completes when its handler returns. An error fails the attempt.
 * @template [Data=any]
 * @template [Result=any]
 */
class Worker {
    #context;
    #handler;
    #tasks;
    #options;
    #onCompleted;
    #onFailed;
    #onError;
    #claimer;
    #reporter;
    #pool;
    /** @type {Set<Claim>} All claims, until their acknowledgement has a reply. */
    #claims = new Set();
    /** @type {Claim[]} Claims that wait for a slot. */
    #prefetched = [];
    /** @type {Set<Claim>} Claims that have a slot. */
    #running = new Set();
    /** @type {Set<Claim>} Claims with an unanswered renewal. */
    #renewing = new Set();
    /** The number of short jobs since the last claim. */
    #shortJobs = 0;
    /** The time at which the last job ended, if it was short. */
    #lastShortJob = -Infinity;
    /** @type {(() => void)[]} They wait for a change of the claims. */
    #waiters = [];
    #lastRenewal = performance.now();
    #loop;
    #renewal;
    #prefetchTimer;
    /** @type {NodeJS.Timeout | undefined} Counts the attempts of the jobs that were expected to be short. */
    #lateStart;
    /** @type {Promise<boolean> | undefined} */
    #closed;

    /**
     * Starts the worker.
     * @param {import("ioredis").Redis} db @param {string} queue @param {Handler<Data, Result> | undefined} handler
     * @param {WorkerOptions<Data, Result>} [options]
     */
    constructor(db, queue, handler, options = {}) {
        const {
            concurrency = 1, visibilityTimeout = 30_000, group, keepResults = true, prefetch = 3 * concurrency, serializer = json,
            timeLimit, processes, onCompleted, onFailed, onError, ...unknown
        } = options;
        if (![concurrency - 1, prefetch, visibilityTimeout - 1].every((n) => Number.isInteger(n) && n >= 0) || visibilityTimeout > 86_400_000) {
            throw new RangeError("concurrency must be at least 1, prefetch at least 0, and visibilityTimeout between 1 and 86400000");
        }
        checkTimeLimit(timeLimit);
        warnUnknown("Worker", unknown);
        this.#tasks = definitionOf(options)?.tasks ?? new Map();
        if (handler !== undefined) checkHandler(handler);
        else if (this.#tasks.size === 0 && !processes) throw new TypeError("a worker needs a handler, or a queue with tasks");
        this.queue = queue;
        this.#handler = handler;
        this.#options = { concurrency, visibilityTimeout, keepResults, prefetch, timeLimit };
        this.#onCompleted = onCompleted;
        this.#onFailed = onFailed ?? ((job, error) => console.error(`quorate: job ${job.id} of ${queue} has failed:`, error));
        this.#onError = onError ?? ((error) => console.error(`quorate: worker of ${queue}:`, error));
        this.#pool = processes ? new ProcessPool(processes, { queue, serializer, keepResults }) : undefined;
        this.#claimer = new Claimer(db, queue, visibilityTimeout, group);
        this.#reporter = new Reporter(db, queue, visibilityTimeout, (error) => this.#report(error));
        this.#context = { db, queue, serializer, storeProgress: this.#reporter.storeProgress.bind(this.#reporter) };
        this.#renewal = setInterval(() => this.#renewAll(), Math.min(visibilityTimeout / 3, RENEWAL_MS_MAX));
        this.#prefetchTimer = setTimeout(() => this.#returnPrefetched(), PREFETCH_MS_MAX);
        this.#loop = this.#claimJobs();
    }

    /**
     * Stops claiming jobs, and waits for the running ones and their acknowledgements. Do not await it in a handler.
     *
     * Returns false if some were unfinished after `timeout`. Their signals are aborted, and they return to the queue without using an attempt.
     * @param {{ timeout?: number }} [options] @returns {Promise<boolean>}
     */
    async close({ timeout = Infinity, ...unknown } = {}) {
        warnUnknown("Worker.close", unknown);
        if (!this.#isClosing) this.#reporter.state = "closing";
        this.#returnPrefetched();
        this.#wake();
        await endsWithin(this.#drain(), timeout);
        return (this.#closed ??= this.#shutDown());
    }

    /** Runs until SIGTERM, SIGINT or `close`, and then closes the worker. A second signal has its usual effect. @param {{ timeout?: number }} [options] */
    async closeOnSignal({ timeout = Infinity, ...unknown } = {}) {
        warnUnknown("Worker.closeOnSignal", unknown);
        await untilSignal(this.#loop.then(() => this.#drain()));
        return this.close({ timeout });
    }

    /** Supports `await using`. */
    async [Symbol.asyncDispose]() {
        await this.close();
    }

    get #isClosing() {
        return this.#reporter.state !== "running";
    }

    /** The claims whose expiry may cost an attempt. */
    #unfinished() {
        return [...this.#claims].filter(({ phase }) => phase !== "prefetched");
    }

    async #drain() {
        await endsWithin(this.#loop, BLOCK_MS + CLOSE_REPLY_MS);
        // A closed client gets no more replies.
        await this.#until(() => this.#unfinished().every(({ phase }) => phase !== "running" && isClosed(this.#context.db)));
    }

    async #shutDown() {
        this.#claimer.close();
        const unfinished = this.#unfinished();
        for (const claim of unfinished) claim.lose();
        const settled = this.#until(() => this.#claims.size === 0);
        if (!(await endsWithin(settled, ABORT_GRACE_MS))) {
            for (const claim of unfinished) if (claim.phase !== "finishing") this.#giveBack(claim);
            await endsWithin(settled, CLOSE_REPLY_MS);
        }
        this.#reporter.state = "closed";
        clearTimeout(this.#prefetchTimer);
        clearTimeout(this.#lateStart);
        clearInterval(this.#renewal);
        this.#claims.clear();
        this.#wake();
        await this.#pool?.close();
        return unfinished.length === 0;
    }

    /** @param {() => boolean} condition */
    async #until(condition) {
        while (!condition()) await new Promise((resolve) => this.#waiters.push(() => resolve(undefined)));
    }

    #wake() {
        while (this.#waiters.length > 0) this.#waiters.pop()?.();
    }

    /** @param {unknown} error */
    async #report(error) {
        try {
            await this.#onError(error);
        } catch (thrown) {
            console.error(`quorate: onError of the worker of ${this.queue} has failed:`, thrown);
        }
    }

    /** The number of jobs to claim now. */
    #room() {
        const { concurrency, prefetch } = this.#options;
        const wanted = concurrency + Math.min(prefetch, this.#shortJobs) - this.#running.size - this.#prefetched.length;
        // Slow acknowledgements slow down the claims.
        return Math.min(wanted, 3 * (concurrency + prefetch) - this.#claims.size, BATCH_JOBS_MAX);
    }

    async #claimJobs() {
        for (let backoff; !this.#isClosing; await nextTurn()) {
            const count = this.#room();
            if (count <= 0) {
                await this.#until(() => this.#isClosing || this.#room() > 0);
                continue;
            }
            this.#shortJobs = 0;
            try {
                // A worker whose module cannot be loaded leaves the jobs to others.
                if (this.#pool && !this.#pool.isWorking) {
                    this.#pool.release(await this.#pool.acquire());
                    continue;
                }
                const arrival = trackArrival();
                const { deliveries, requested } = await this.#claimer.claim(count, this.#pool?.hasTasks ?? this.#tasks.size > 0);
                const arrived = arrival();
                for (const delivery of deliveries ?? []) {
                    const claim = new Claim(this.#context, delivery, requested);
                    claim.confirmed = arrived;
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
    }

    #startJobs() {
        while (this.#running.size < this.#options.concurrency && this.#prefetched.length > 0) {
            const claim = /** @type {Claim} */ (this.#prefetched.shift());
            if (claim.isLost) this.#forget(claim);
            else this.#run(claim);
        }
        if (this.#prefetched.length > 0) this.#prefetchTimer.refresh();
    }

    /** Whether a handler may start without a round trip. The server allows it if a crash could not exceed the job's attempts. @param {Claim} claim */
    #mayRunAtOnce(claim) {
        const [now, { visibilityTimeout, prefetch }] = [performance.now(), this.#options];
        if (now - claim.requested >= Math.min(visibilityTimeout / 2, BLOCK_MS + PREFETCH_MS_MAX)) return false;
        if (claim.isOutdated) return false;
        return claim.isCounted || (!claim.mustConfirm && prefetch > 0 && this.#areJobsShort());
    }

    #areJobsShort() {
        return performance.now() - this.#lastShortJob < PREFETCH_MS_MAX;
    }

    /** Takes a slot, and starts the attempt. @param {Claim} claim */
    async #run(claim) {
        this.#running.add(claim);
        let child;
        try {
            // Even without a pool, this `await` keeps handlers that throw at once from recursing through all prefetched jobs.
            child = await this.#pool?.acquire();
            if (this.#isClosing) claim.lose();
            else if (!this.#mayRunAtOnce(claim)) {
                await this.#start(claim);
                // The last check and the call of the handler are one synchronous step, so no other handler can block in between.
                while (claim.isOutdated && !claim.isLost) {
                    const eventsBefore = handlerEvents;
                    if (!(await this.#reporter.confirm(claim))) claim.lose();
                    await this.#takeTurn();
                    // If no handler has caused the delay, a new reply would be no more recent.
                    if (handlerEvents === eventsBefore) break;
                }
            }
        } catch (error) {
            this.#report(error);
            this.#claimer.forgetMode();
            claim.lose();
        }
        if (!claim.isLost && child?.isAlive !== false) this.#attempt(claim, child);
        else {
            if (child) this.#pool?.release(child);
            this.#giveBack(claim);
        }
    }

    /** @param {Claim} claim */
    async #start(claim) {
        // This check comes first, because only a job that has not started keeps its place when it returns to the queue.
        if (claim.isOutdated && !(await this.#reporter.confirm(claim))) return claim.lose();

        claim.phase = "starting";
        if (!(await this.#reporter.start(claim))) return claim.lose();
        await this.#takeTurn();
    }

    /** A handler that may block gets its own turn of the event loop, so the outcome of the one before it is sent first. */
    #takeTurn() {
        return this.#pool || this.#areJobsShort() ? undefined : nextTurn();
    }

    /** Runs the handler, and reports its outcome. @param {Claim} claim @param {Child} [child] */
    async #attempt(claim, child) {
        /** @type {() => unknown} */
        let announce = () => {};
        try {
            const result = await this.#callHandler(claim, child);
            const commands = claim.commands();
            // The next job must see the writes of this one, so a transaction keeps the slot until it has a reply.
            if (commands.length === 0) this.#freeSlot(claim);
            // After the loss of its claim, the handler may have returned early.
            if (claim.isLost) return await this.#giveBack(claim);
            const encoded = this.#options.keepResults ? encodeResult(this.#context.serializer, result) : undefined;
            if (await this.#reporter.complete(claim, encoded, commands)) announce = () => this.#onCompleted?.(claim, result);
        } catch (error) {
            const counts = !claim.isLost || claim.signal.reason instanceof TimeLimitExceeded;
            await (counts ? this.#reporter.fail(claim, error) : this.#giveBack(claim));
            if (counts || !child) announce = () => this.#onFailed(claim, error);
        }
        this.#forget(claim);
        try {
            await announce();
        } catch (error) {
            this.#report(error);
        }
    }

    /** @param {Claim} claim @param {Child} [child] @returns {Promise<Result>} */
    async #callHandler(claim, child) {
        const limit = child?.timeLimits.get(claim.task) ?? this.#tasks.get(claim.task)?.timeLimit ?? this.#options.timeLimit;
        const started = (claim.started = performance.now());
        claim.phase = "running";
        handlerEvents++;
        if (!claim.isCounted) this.#lateStart ??= setTimeout(() => this.#countLongJobs(), SHORT_JOB_MS);
        try {
            let returned = child ? child.run(claim) : handlerFor(this.#tasks, this.#handler, claim.task)(claim);
            const left = () => started + (limit ?? Infinity) - performance.now();
            // A handler that blocks the event loop also blocks the timer.
            if (limit !== undefined && (!(await endsWithin((returned = Promise.resolve(returned)), left())) || (!child && left() < 0))) {
                const error = new TimeLimitExceeded(`the job has exceeded its time limit of ${limit} ms`);
                claim.lose(error);
                throw error;
            }
            return claim.resultOf(await returned);
        } finally {
            claim.phase = "finishing";
            claim.closeTransaction();
            handlerEvents++;
            if (child) this.#pool?.release(child);

            const now = performance.now();
            // Handlers that block one after the other delay the timer, and the replies to earlier renewals.
            if (now - this.#lastRenewal > this.#options.visibilityTimeout / 3) {
                this.#renewing.clear();
                this.#renewAll();
            }
            if (now - started < SHORT_JOB_MS) this.#shortJobs++;
            this.#lastShortJob = now - started < SHORT_JOB_MS ? now : -Infinity;
        }
    }

    #countLongJobs() {
        this.#lateStart = undefined;
        for (const claim of this.#running) if (claim.phase === "running" && !claim.isCounted) this.#renew(claim);
    }

    #renewAll() {
        this.#lastRenewal = performance.now();
        const old = this.#lastRenewal - this.#options.visibilityTimeout / 3;
        for (const claim of this.#claims) if (claim.phase === "running" ? !claim.isLost : claim.requested < old) this.#renew(claim);
        // A client can be closed without an event.
        if (this.#isClosing) this.#wake();
    }

    /** @param {Claim} claim */
    async #renew(claim) {
        if (this.#renewing.has(claim)) return;
        this.#renewing.add(claim);
        // The acknowledgement itself ends the claim of a finishing job.
        if (!(await this.#reporter.renew(claim)) && claim.phase !== "finishing") claim.lose();
        this.#renewing.delete(claim);
    }

    #returnPrefetched() {
        this.#shortJobs = 0;
        for (const claim of this.#prefetched.splice(0)) this.#giveBack(claim);
    }

    /** Returns a job to the queue without using an attempt. @param {Claim} claim */
    async #giveBack(claim) {
        if (this.#claims.has(claim)) await this.#reporter.release(claim);
        this.#forget(claim);
    }

    /** @param {Claim} claim */
    #freeSlot(claim) {
        if (this.#running.delete(claim)) this.#startJobs();
        this.#wake();
    }

    /** @param {Claim} claim */
    #forget(claim) {
        this.#claims.delete(claim);
        this.#freeSlot(claim);
    }
}

exports.Worker = Worker;
