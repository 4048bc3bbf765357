// Claims jobs on a connection of its own, so that a retry gets the jobs of a lost reply. Not part of the public interface.
"use strict";
const { load } = require("./modules.cjs");
const { randomUUID } = load("node:crypto");
const { BLOCK_MS, BlockingConnection } = require("./blocking_connection.cjs");
const { isReply, isTransportError, isUnsupported, optionWords } = require("./protocol.cjs");
const { endsWithin } = require("./timing.cjs");
const { PROBE_INTERVAL_MS } = require("./transactions.cjs");

/** @import { Word } from "./protocol.cjs" */

/** A request is repeated for one visibility timeout, and at least this long, which is more than the detection of a stalled node takes. */
const REQUEST_MS_MIN = 12_000;

class Claimer {
    #connection;
    #queue;
    #words;
    #patience;
    #countMax = Infinity;
    #request = randomUUID();
    /** @type {"request" | "once" | "plain"} The best form of QPOP that the cluster version and the user's permissions allow. */
    #mode = "request";
    #nextProbe = 0;
    /** @type {{ words: Word[], requested: number } | undefined} A QPOP with ONCE that must be repeated unchanged. */
    #unanswered;

    /** @param {import("ioredis").Redis} db @param {string} queue @param {number} visibilityTimeout @param {string} [group] */
    constructor(db, queue, visibilityTimeout, group) {
        this.#connection = new BlockingConnection(db);
        this.#queue = queue;
        this.#patience = Math.max(visibilityTimeout, REQUEST_MS_MIN);
        this.#words = [queue, visibilityTimeout, ...optionWords({ GROUP: group, BLOCK: BLOCK_MS })];
    }

    /**
     * @param {number} count @param {boolean} needsTasks Whether to fail instead of claiming jobs without their task names.
     * @returns {Promise<{ deliveries: import("./claim.cjs").Delivery[] | null, requested: number }>}
     */
    async claim(count, needsTasks) {
        if (!this.#unanswered && performance.now() >= this.#nextProbe) await this.#probe(needsTasks);
        const { words, requested } = this.#unanswered ?? { words: [...this.#words, "COUNT", Math.min(count, this.#countMax)], requested: performance.now() };
        this.#unanswered = undefined;
        if (this.#mode === "request") {
            const reply = this.#connection.send("QPOP", [...words, "REQUEST", this.#request]);
            if (!(await endsWithin(reply, this.#patience))) {
                // The reply may exceed the server's output buffer limit. Its claims expire without using an attempt.
                [this.#request, this.#countMax] = [randomUUID(), 1];
                this.#connection.close();
                throw new Error(`no reply to QPOP within ${this.#patience} ms`);
            }
            const deliveries = await reply;
            if (deliveries?.length) [this.#request, this.#countMax] = [randomUUID(), this.#countMax + 1];
            return { deliveries, requested };
        }
        if (this.#mode === "once") {
            try {
                return { deliveries: await this.#connection.sendOnce("QPOP", words), requested };
            } catch (error) {
                if (isTransportError(error)) this.#unanswered = { words, requested };
                // A new session needs memory, and a queue that has filled the memory must still shrink.
                if (!isReply(error, /^(OOM|NOPERM .*'once')/)) throw error;
                this.#mode = "plain";
            }
        }
        return { deliveries: await this.#connection.send("QPOP", words), requested };
    }

    /** Makes the next claim check again whether QSTART is available. */
    forgetMode() {
        this.#nextProbe = 0;
    }

    close() {
        this.#connection.close();
    }

    /** @param {boolean} needsTasks */
    async #probe(needsTasks) {
        try {
            await this.#connection.send("QSTART", [this.#queue, 1]);
            [this.#mode, this.#nextProbe] = ["request", Infinity];
        } catch (error) {
            if (needsTasks || !isUnsupported(error)) throw error;
            [this.#mode, this.#nextProbe] = ["once", performance.now() + PROBE_INTERVAL_MS];
        }
    }
}

exports.Claimer = Claimer;
