// Reports the start, the progress and the end of attempts to the server, and retries through outages. Not part of the public interface.
"use strict";
const { failureWords, reasonOf } = require("./outcomes.cjs");
const { Outbox } = require("./outbox.cjs");
const { asObject, isClosed, isError, isRefusal, isReply, isStaleToken, isTransportError, isUnsupported } = require("./protocol.cjs");
const { Backoff, trackArrival } = require("./timing.cjs");
const { WatchConflict, execute, replay, supportsAtomic } = require("./transactions.cjs");
const { currentWatch, multiAfter, trackWatch } = require("./watch.cjs");

/** @import { Claim } from "./claim.cjs" */
/** @import { Word } from "./protocol.cjs" */
/** @import { RecordedCommand } from "./transactions.cjs" */

const newBackoff = () => new Backoff(50, 1000);
/** A job whose transaction stays refused, or has lost its WATCH, is delivered again after this time. */
const REFUSED_DELAY_MS = 1000;
/** During an outage, every job has the same error. The application gets one per interval. */
const ERROR_INTERVAL_MS = 1000;
/** A script can return any error code. These causes of a discarded transaction are taken to be the server's own. */
const SERVER_CAUSE = /^(OVERLOADED (the queue|too many writes)|OOM command|NOCLAIM|NOREPLICAS|MISCONF|CLUSTERDOWN|LOADING this) /;

/** @param {unknown} error @param {RecordedCommand[]} commands */
const isScriptError = (error, commands) =>
    isError(error) && error.message.startsWith("EXECABORT") && !isReply(error, SERVER_CAUSE) && commands.some(([name]) => /^(eval|fcall)/i.test(name));

class Reporter {
    #db;
    #queue;
    #visibilityTimeout;
    #onError;
    #outbox;
    #nextErrorReport = 0;
    /** @type {"running" | "closing" | "closed"} The state of the worker. */
    state = "running";

    /** @param {import("ioredis").Redis} db @param {string} queue @param {number} visibilityTimeout @param {(error: unknown) => void} onError */
    constructor(db, queue, visibilityTimeout, onError) {
        this.#db = db;
        trackWatch(db);
        this.#queue = queue;
        this.#visibilityTimeout = visibilityTimeout;
        this.#onError = onError;
        this.#outbox = new Outbox(db, queue, visibilityTimeout);
    }

    /** Counts the attempt. Returns false if the claim is gone. @param {Claim} claim */
    async start(claim) {
        for (let sent = 0; ; ) {
            const isHeld = await this.#retry(() => {
                sent = performance.now();
                return this.#extend(claim, claim.usesStart);
            });
            // The claim may have expired while the reply was delayed, for example by a blocked event loop.
            if (!isHeld || performance.now() - sent < Math.max(this.#visibilityTimeout, 1000)) return isHeld;
        }
    }

    /** Returns false if the queue is paused, or if a claim that has been started is gone. @param {Claim} claim */
    async confirm(claim) {
        // The claims that a blocking handler has delayed ask in one batch.
        await this.#outbox.nextTurn();
        const arrival = trackArrival();
        const [isHeld, isPaused] = await Promise.all([claim.phase !== "starting" || this.start(claim), this.#retry(() => this.#outbox.isPaused())]);
        claim.confirmed = arrival();
        return isHeld && !isPaused;
    }

    /** Makes one attempt to extend a claim. Returns false if it is gone. @param {Claim} claim */
    async renew(claim) {
        const starts = claim.usesStart && (claim.isCounted || claim.phase === "running");
        try {
            return await this.#extend(claim, starts).catch((error) => (starts && isUnsupported(error) ? this.#extend(claim, false) : Promise.reject(error)));
        } catch (error) {
            this.#reportRetry(error);
            return true;
        }
    }

    /** @param {Claim} claim @param {string | Buffer} progress */
    storeProgress(claim, progress) {
        return this.#retry(() => this.#db.call("QPROGRESS", this.#queue, claim.token, progress), () => claim.phase === "running" && !claim.isLost)
            // The attempt goes on without its progress.
            .catch((error) => (isTransportError(error) || isRefusal(error) ? this.#reportRetry(error) : Promise.reject(error)));
    }

    /**
     * Acknowledges a job together with its commands. Returns whether the job has completed. Throws only if the attempt has failed.
     * @param {Claim} claim @param {string | Buffer | undefined} result @param {RecordedCommand[]} commands
     */
    async complete(claim, result, commands) {
        // ioredis also sends commands again by itself, after it has reconnected.
        const epoch = this.#db["connectionEpoch"];
        const active = commands.length > 0 ? currentWatch(this.#db) : undefined;
        // An earlier handler that has ended without a transaction leaves its WATCH on the connection.
        const hasOlderWatch = active !== undefined && active.first < claim.started;
        const watch = active && active.last >= claim.started ? active : undefined;
        // The acknowledgement comes last, because the commands may need the claim.
        let position = commands.length;
        for (let backoff, refusedSince, isAmbiguous = false; ; await (backoff ??= newBackoff()).pause()) {
            try {
                const [name, args] = result === undefined ? ["QACK", [claim.token]] : ["QCOMPLETE", [claim.token, result]];
                if (commands.length === 0) await this.#outbox.send(name, args);
                else await this.#commit([...commands.slice(0, position), [name, [this.#queue, ...args]], ...commands.slice(position)], watch);
                return true;
            } catch (error) {
                if (isStaleToken(error) && (isAmbiguous || epoch !== this.#db["connectionEpoch"])) {
                    // The stale token can also be that of a lock in the transaction.
                    if (await this.#isHeld(claim)) throw error;
                    return this.#hasCompleted(claim);
                }
                if (isScriptError(error, commands)) throw error;
                if (hasOlderWatch && error instanceof WatchConflict) {
                    if (watch) return this.#postpone(claim, error);
                    continue;
                }
                // The release ends the claim, so a transaction that is still in flight takes effect before it or not at all.
                if (watch && isTransportError(error)) return (await this.#isHeld(claim)) ? this.#postpone(claim, error) : this.#hasCompleted(claim);
                if (watch) throw error;
                // An acknowledgement before the last follow-up job in the same queue frees a place for it.
                const followUp = commands.map(([name, [key]]) => /^(qadd|qsaga)$/i.test(name) && String(key) === this.#queue).lastIndexOf(true);
                if (isReply(error, /^OVERLOADED/) && followUp >= 0 && followUp < position) {
                    position = followUp;
                    continue;
                }
                if (isTransportError(error)) isAmbiguous = true;
                else if (!isRefusal(error)) throw error;
                else if (commands.length > 0) {
                    const isOverdue = performance.now() - (refusedSince ??= performance.now()) >= this.#visibilityTimeout;
                    if (this.state !== "running" || (isOverdue && claim.attempts < (claim.maxAttempts ?? 0))) return this.#postpone(claim, error);
                } else if (isReply(error, /^OOM/)) {
                    // The result is dropped. A queue that has filled the memory could otherwise never shrink.
                    result = undefined;
                }
                this.#reportRetry(error);
                if (!this.#mayRetry()) return false;
            }
        }
    }

    /** @param {Claim} claim @param {unknown} error */
    fail(claim, error) {
        return this.release(claim, failureWords(error, claim.usesStart));
    }

    /** If this fails, the job waits for its visibility timeout. @param {Claim} claim @param {Word[]} words */
    async release(claim, words = ["SILENT"]) {
        await this.#retry(() => this.#outbox.send("RELEASE", [claim.token, ...words])).catch((error) => isStaleToken(error) || this.#onError(error));
    }

    /** @param {Claim} claim @param {boolean} starts */
    async #extend(claim, starts) {
        if (!starts) {
            return this.#outbox.send("EXTEND", [claim.token, this.#visibilityTimeout]).then(() => true, (error) => (isStaleToken(error) ? false : Promise.reject(error)));
        }
        const isHeld = Number(await this.#outbox.send("QSTART", [claim.token])) === 1;
        claim.isCounted ||= isHeld;
        return isHeld;
    }

    /** @param {RecordedCommand[]} commands @param {import("./watch.cjs").Watch} [watch] */
    async #commit(commands, watch) {
        /** @type {RecordedCommand[]} */
        const all = (await supportsAtomic(this.#db)) ? [["ATOMIC", []], ...commands] : commands;
        for (const [error] of await execute(replay(multiAfter(this.#db, watch), all))) if (error) this.#onError(error);
    }

    /** Returns a job to its queue without using an attempt. @param {Claim} claim @param {unknown} error @returns {Promise<false>} */
    async #postpone(claim, error) {
        await this.release(claim, ["SILENT", "DELAY", REFUSED_DELAY_MS, "REASON", reasonOf(error)]);
        return false;
    }

    /** @param {Claim} claim */
    #isHeld(claim) {
        return this.#retry(() => this.#extend(claim, false)).catch(() => false);
    }

    /** Decides whether an acknowledgement whose reply was lost has ended the claim. @param {Claim} claim */
    async #hasCompleted(claim) {
        const job = asObject(await this.#retry(() => this.#db.call("QINFO", this.#queue, "ID", claim.uid)).catch(() => null));
        return !job || job.state === "done" || Boolean(job.schedule || job.step);
    }

    /** @template T @param {() => Promise<T>} send @returns {Promise<T>} */
    async #retry(send, isWanted = () => true) {
        for (let backoff; ; ) {
            try {
                return await send();
            } catch (error) {
                if (!(isTransportError(error) || isReply(error, /^(NOREPLICAS|MISCONF|TRYAGAIN) /)) || !this.#mayRetry()) throw error;
                this.#reportRetry(error);
                await (backoff ??= newBackoff()).pause();
                if (!isWanted()) throw error;
            }
        }
    }

    #mayRetry() {
        return this.state === "running" || (this.state === "closing" && !isClosed(this.#db));
    }

    /** @param {unknown} error */
    #reportRetry(error) {
        if (this.state === "closed" || performance.now() < this.#nextErrorReport) return;
        this.#nextErrorReport = performance.now() + ERROR_INTERVAL_MS;
        this.#onError(error);
    }
}

exports.Reporter = Reporter;
