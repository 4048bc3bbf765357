export * from "./lib/errors.cjs";
