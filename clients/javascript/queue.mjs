export * from "./lib/queue.cjs";
