export * from "./lib/serializers.cjs";
