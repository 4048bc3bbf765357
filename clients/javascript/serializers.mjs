import "./lib/modules.mjs";

export * from "./lib/serializers.cjs";
