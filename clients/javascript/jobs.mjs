export * from "./lib/jobs.cjs";
