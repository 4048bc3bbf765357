import "./lib/modules.mjs";

export * from "./lib/lock.cjs";
