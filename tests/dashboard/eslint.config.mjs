import js from "@eslint/js";

const globals = (...names) => Object.fromEntries(names.map((name) => [name, "readonly"]));
export default [
    js.configs.recommended,
    { files: ["**/*.js"], languageOptions: { sourceType: "script", globals: globals("document", "fetch", "setTimeout") } },
    { files: ["**/*.mjs"], languageOptions: { globals: globals("AbortController", "URL", "console", "document", "performance", "process") } },
];
