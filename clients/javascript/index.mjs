// The entry point for `import`. It lists the same modules as index.cjs.
import "./lib/modules.mjs";

export * from "./lib/cache.cjs";
export * from "./lib/connect.cjs";
export * from "./lib/errors.cjs";
export * from "./lib/job_handle.cjs";
export * from "./lib/jobs.cjs";
export * from "./lib/lock.cjs";
export * from "./lib/queue.cjs";
export * from "./lib/quorate.cjs";
export * from "./lib/rate_limiter.cjs";
export * from "./lib/serializers.cjs";
export * from "./lib/subscriber.cjs";
export * from "./lib/worker.cjs";
