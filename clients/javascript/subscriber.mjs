import "./lib/modules.mjs";

export * from "./lib/subscriber.cjs";
