// The command `quorate-worker`. Not part of the public interface.
"use strict";
const { existsSync } = require("node:fs");
const { parseArgs } = require("node:util");
const { loadModule, moduleUrl } = require("./definitions.cjs");
const { reasonOf } = require("./outcomes.cjs");

const USAGE = `Usage: quorate-worker FILE [OPTIONS]

Serves every Queue with tasks that the module FILE exports, until SIGTERM or SIGINT.

Options:
  --queues A,B              Serve only these queues
  --concurrency N           Jobs that run at the same time, per queue [default: 1]
  --processes               Run the handlers in child processes
  --time-limit S            Fail an attempt after S seconds, unless its task has a limit of its own
  --visibility-timeout S    Redeliver the jobs of a crashed worker after S seconds [default: 30]
  --shutdown-timeout S      Return the jobs that still run S seconds after the signal [default: wait for them]
  -h, --help                Print help`;

/** Returns undefined for --help. @param {string[]} args */
function parse(args) {
    const text = /** @type {const} */ ({ type: "string" });
    const { values, positionals } = parseArgs({
        args,
        allowPositionals: true,
        options: {
            queues: text, concurrency: text, "time-limit": text, "visibility-timeout": text, "shutdown-timeout": text,
            processes: { type: "boolean" }, help: { type: "boolean", short: "h" },
        },
    });
    if (values.help) return undefined;
    if (positionals.length !== 1) throw new Error("expected one FILE; see --help");
    /** @param {"time-limit" | "visibility-timeout" | "shutdown-timeout"} flag @param {number} least */
    function milliseconds(flag, least) {
        if (values[flag] === undefined) return undefined;
        const ms = Math.ceil(Number(values[flag] || NaN) * 1000);
        if (!(ms >= least)) throw new Error(`--${flag} takes a number of seconds, at least ${least / 1000}`);
        return ms;
    }
    const [url, concurrency] = [moduleUrl(positionals[0]), Number(values.concurrency ?? 1)];
    if (!Number.isInteger(concurrency) || concurrency < 1) throw new Error("--concurrency takes a positive integer");
    if (!existsSync(new URL(url))) throw new Error(`there is no file ${positionals[0]}`);
    const times = { timeLimit: milliseconds("time-limit", 1), visibilityTimeout: milliseconds("visibility-timeout", 1) };
    return {
        url,
        names: values.queues?.split(",").map((name) => name.trim()),
        options: { concurrency, ...times, processes: values.processes ? url : undefined },
        timeout: milliseconds("shutdown-timeout", 0),
    };
}

/** @param {import("./definitions.cjs").Definition[]} definitions @param {string[] | undefined} names */
function selectQueues(definitions, names) {
    const queues = definitions.filter(({ queue, tasks }) => tasks.size > 0 && (names?.includes(queue.name) ?? true));
    const missing = names?.find((name) => !queues.some(({ queue }) => queue.name === name));
    if (missing !== undefined) throw new Error(`the module exports no queue "${missing}" with tasks`);
    if (queues.length === 0) throw new Error("the module exports no Queue with tasks");
    // Each of their workers would fail the jobs of the other's tasks.
    const twice = queues.find((a) => queues.some((b) => a !== b && a.db === b.db && a.queue.name === b.queue.name));
    if (twice) throw new Error(`two Queue objects have tasks of "${twice.queue.name}"; register them on one`);
    return queues.map(({ queue }) => queue);
}

/** Returns the exit status. @param {string[]} args */
async function main(args) {
    try {
        const command = parse(args);
        if (!command) {
            console.log(USAGE);
            return 0;
        }
        // An error in the application's code needs its stack trace.
        const module = await loadModule(command.url).catch((error) => console.error(`quorate-worker: cannot load ${command.url}:`, error));
        if (!module) return 1;
        const queues = selectQueues(module.definitions, command.names);
        const closed = queues.map((queue) => queue.worker(command.options).closeOnSignal({ timeout: command.timeout }));
        console.error(`quorate-worker: serving ${queues.map(({ name }) => name).join(", ")}`);
        await Promise.all(closed);
        return 0;
    } catch (error) {
        console.error(`quorate-worker: ${reasonOf(error).split(/\n|\. /)[0]}`);
        return 2;
    }
}

exports.main = main;
