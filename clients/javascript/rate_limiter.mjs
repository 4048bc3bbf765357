export * from "./lib/rate_limiter.cjs";
