// Written by hand: quorate.cjs overrides methods that the declarations of ioredis mark as private.
import { Redis, type RedisOptions } from "ioredis";

/** An ioredis client whose retries are idempotent. */
export declare class Quorate extends Redis {
    /** Connects and opens a session. */
    static open(options?: RedisOptions): Promise<Quorate>;
}
