import "./lib/modules.mjs";

export * from "./lib/queue.cjs";
