import "./lib/modules.mjs";

export * from "./lib/rate_limiter.cjs";
