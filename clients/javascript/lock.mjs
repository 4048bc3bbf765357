export * from "./lib/lock.cjs";
