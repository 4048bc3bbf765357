// The modules from outside the package. Not part of the public interface.
//
// A bundle in the ES module format has no `require`. So the .mjs entry points import these modules, and provide them before the sources load.
"use strict";

const LOADERS = {
    ioredis: () => require("ioredis"),
    "node:buffer": () => require("node:buffer"),
    "node:child_process": () => require("node:child_process"),
    "node:crypto": () => require("node:crypto"),
    "node:perf_hooks": () => require("node:perf_hooks"),
    "node:querystring": () => require("node:querystring"),
    "node:timers": () => require("node:timers"),
    "node:timers/promises": () => require("node:timers/promises"),
    "node:url": () => require("node:url"),
    "node:util": () => require("node:util"),
    "node:v8": () => require("node:v8"),
};

/** @typedef {keyof typeof LOADERS} Name */

/** @type {Record<Name, unknown> | undefined} */
let provided;

/** @param {Record<Name, unknown>} modules */
function provide(modules) {
    provided = modules;
}

/** @template {Name} N @param {N} name @returns {ReturnType<(typeof LOADERS)[N]>} */
function load(name) {
    return /** @type {any} */ (provided?.[name] ?? LOADERS[name]());
}

exports.provide = provide;
exports.load = load;
