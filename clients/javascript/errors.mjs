import "./lib/modules.mjs";

export * from "./lib/errors.cjs";
