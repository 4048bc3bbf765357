import "./lib/modules.mjs";

export * from "./lib/worker.cjs";
