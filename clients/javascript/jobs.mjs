import "./lib/modules.mjs";

export * from "./lib/jobs.cjs";
