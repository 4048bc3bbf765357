import js from "@eslint/js";

const globals = (...names) => Object.fromEntries(names.map((name) => [name, "readonly"]));
export default [
    { ignores: ["**/target/", ".tools/", ".venv/"] },
    // `make style` checks every JavaScript file except these, which predate the check. Do not add to the list.
    {
        ignores: [
            "tests/clients/node/bullmq.js",
            "tests/clients/node/cluster_mode.js",
            "tests/clients/node/ioredis.js",
            "tests/clients/node/locks_and_caches.js",
            "tests/clients/node/maintenance.js",
            "tests/clients/node/node_redis.js",
            "tests/clients/node/play.js",
            "tests/clients/node/sentinels.js",
            "tests/clients/node/shared.js",
            "tests/compat/node/plain.js",
        ],
    },
    js.configs.recommended,
    { files: ["**/*.js"], languageOptions: { sourceType: "script", globals: globals("document", "fetch", "setTimeout") } },
    { files: ["tests/*/node/*.js"], languageOptions: { sourceType: "commonjs", globals: globals("Buffer", "console", "process") } },
    // The console's modules. tsc knows the browser's globals, and reports undefined names.
    { files: ["**/dashboard/web/*.js"], languageOptions: { sourceType: "module" }, rules: { "no-undef": "off" } },
    { files: ["**/*.cjs"], languageOptions: { globals: globals("AbortController", "Buffer", "URL", "console", "performance", "process") }, rules: { strict: "error" } },
    { files: ["**/*.mjs"], languageOptions: { globals: globals("AbortController", "URL", "console", "document", "performance", "process") } },
];
