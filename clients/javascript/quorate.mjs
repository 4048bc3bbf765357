export * from "./lib/quorate.cjs";
