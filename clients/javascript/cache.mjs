export * from "./lib/cache.cjs";
