// The Node.js client of Quorate, on top of ioredis. Durations are in milliseconds.
//
//     const db = await connect(["10.0.0.1:6379", "10.0.0.2:6379", "10.0.0.3:6379"]);
//     await new Queue(db, "mail").add({ to: "ann" });
export * from "./cache.mjs";
export * from "./connect.mjs";
export * from "./errors.mjs";
export * from "./jobs.mjs";
export * from "./lock.mjs";
export * from "./queue.mjs";
export * from "./quorate.mjs";
export * from "./rate_limiter.mjs";
export * from "./serializers.mjs";
export * from "./subscriber.mjs";
export * from "./worker.mjs";
