import js from "@eslint/js";

const globals = (...names) => Object.fromEntries(names.map((name) => [name, "readonly"]));
export default [
    js.configs.recommended,
    { files: ["**/*.js"], languageOptions: { sourceType: "script", globals: globals("document", "fetch", "setTimeout") } },
    // The console's modules. tsc knows the browser's globals, and reports undefined names.
    { files: ["**/dashboard/web/*.js"], languageOptions: { sourceType: "module" }, rules: { "no-undef": "off" } },
    { files: ["**/*.mjs"], languageOptions: { globals: globals("AbortController", "URL", "console", "document", "performance", "process") } },
];
