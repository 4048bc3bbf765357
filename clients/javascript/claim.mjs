// A worker's claim on one job. Not part of the public interface: handlers see it as a `Job`.
import { PermanentError } from "./errors.mjs";

export class Claim {
    #db;
    #serializer;
    /** @type {{ value: any } | undefined} */
    #data;
    // Most jobs need no transaction and no signal, and creating either costs more than a short job.
    /** @type {import("ioredis").ChainableCommander | undefined} */
    openTransaction;
    /** @type {AbortController | undefined} */
    #abort;
    isLost = false;

    /**
     * @param {import("ioredis").Redis} db @param {string} queue @param {import("./serializers.mjs").Serializer} serializer
     * @param {[number, Buffer, Buffer, number, number]} reply An element of the reply to QPOP.
     */
    constructor(db, queue, serializer, [token, id, payload, attempts, dueMs]) {
        this.#db = db;
        this.#serializer = serializer;
        this.queue = queue;
        this.token = Number(token);
        this.id = id.toString();
        this.payload = payload;
        this.attempts = Number(attempts);
        this.due = new Date(Number(dueMs));
    }

    get data() {
        try {
            return (this.#data ??= { value: this.#serializer.deserialize(this.payload) }).value;
        } catch (error) {
            throw new PermanentError(`the payload cannot be deserialized: ${error}`, { cause: error });
        }
    }

    get transaction() {
        return (this.openTransaction ??= this.#db.multi());
    }

    get signal() {
        this.#abort ??= new AbortController();
        if (this.isLost) this.#abort.abort();
        return this.#abort.signal;
    }

    /** @param {unknown} value */
    async progress(value) {
        await this.#db.call("QPROGRESS", this.queue, this.token, this.#serializer.serialize(value));
    }

    lose() {
        this.isLost = true;
        this.#abort?.abort();
    }
}
