// Finds the queues and the handlers of an application. Not part of the public interface.
"use strict";
const { load } = require("./modules.cjs");
const { pathToFileURL } = load("node:url");

/** @import { Handler } from "./worker.cjs" */
/** @typedef {Map<string, import("./task.cjs").Task>} Tasks */
/** @typedef {{ queue: import("./queue.cjs").Queue, db: import("ioredis").Redis, serializer: import("./serializers.cjs").Serializer, tasks: Tasks }} Definition */

/** The key of the Definition in a queue, its tasks and its worker options. The worker command may be from another copy of the package. */
const DEFINITION = Symbol.for("quorate.definition");
/** It is set on `process` in a child process of a worker. Its `observe` takes the clients of the application. */
const IS_CHILD = Symbol.for("quorate.child");

/** Lets a child process of a worker observe a new client. Elsewhere, it does nothing. @param {import("ioredis").Redis} db */
const announceToChild = (db) => /** @type {any} */ (process)[IS_CHILD]?.observe?.(db);

/** @param {any} value @returns {Definition | undefined} */
const definitionOf = (value) => value?.[DEFINITION];

/** @param {string | URL} module A file URL, or a path from the working directory. */
const moduleUrl = (module) => (String(module).startsWith("file:") ? String(module) : pathToFileURL(String(module)).href);

/** Imports a module. CommonJS has no top-level await for `connect`, so the default export can be a promise. @param {string} url */
async function loadModule(url) {
    const exported = await import(url);
    const first = await exported.default;
    const main = first?.__esModule ? await first.default : first;
    const values = [main, ...[exported, first, main].flatMap((each) => Object.values(each ?? {}))].flat();
    return {
        definitions: [...new Set(values.flatMap((value) => definitionOf(value) ?? []))],
        handler: /** @type {Handler | undefined} */ (typeof main === "function" && !definitionOf(main) ? main : undefined),
    };
}

/** The error is not permanent, because a newer worker may know the task. @param {Tasks} tasks @param {Handler | undefined} fallback @param {string} name */
function handlerFor(tasks, fallback, name) {
    const handler = tasks.get(name) ?? fallback;
    if (!handler) throw new Error(name ? `unknown task ${name}: this worker has no handler for it` : "the job names no task, and this worker has only named tasks");
    return handler;
}

exports.DEFINITION = DEFINITION;
exports.IS_CHILD = IS_CHILD;
exports.announceToChild = announceToChild;
exports.definitionOf = definitionOf;
exports.moduleUrl = moduleUrl;
exports.loadModule = loadModule;
exports.handlerFor = handlerFor;
