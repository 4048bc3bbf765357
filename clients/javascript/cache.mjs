import "./lib/modules.mjs";

export * from "./lib/cache.cjs";
