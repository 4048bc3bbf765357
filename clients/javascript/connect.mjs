import "./lib/modules.mjs";

export * from "./lib/connect.cjs";
