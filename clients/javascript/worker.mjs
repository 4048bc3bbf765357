export * from "./lib/worker.cjs";
