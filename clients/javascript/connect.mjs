export * from "./lib/connect.cjs";
