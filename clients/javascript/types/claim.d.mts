export declare class Claim {
    #private;
    queue: string;
    token: number;
    id: string;
    payload: Buffer<ArrayBufferLike>;
    attempts: number;
    due: Date;
    /** @type {import("ioredis").ChainableCommander | undefined} */
    openTransaction: import("ioredis").ChainableCommander | undefined;
    isLost: boolean;
    /**
     * @param {import("ioredis").Redis} db @param {string} queue @param {import("./serializers.mjs").Serializer} serializer
     * @param {[number, Buffer, Buffer, number, number]} reply An element of the reply to QPOP.
     */
    constructor(db: import("ioredis").Redis, queue: string, serializer: import("./serializers.mjs").Serializer, [token, id, payload, attempts, dueMs]: [number, Buffer, Buffer, number, number]);
    get data(): any;
    get transaction(): import("ioredis").ChainableCommander<"resp2">;
    get signal(): AbortSignal;
    /** @param {unknown} value */
    progress(value: unknown): Promise<void>;
    lose(): void;
}
