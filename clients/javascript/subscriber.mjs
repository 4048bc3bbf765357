export * from "./lib/subscriber.cjs";
