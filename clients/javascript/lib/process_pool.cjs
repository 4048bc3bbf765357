// The child processes of a worker. Each runs child.cjs, and one job at a time. Not part of the public interface.
"use strict";
const { load } = require("./modules.cjs");
const { fork } = load("node:child_process");
const v8 = load("node:v8");
const { IS_CHILD, moduleUrl } = require("./definitions.cjs");
const { discoveries } = require("./nodes.cjs");
const { describeFailure, restoreFailure } = require("./outcomes.cjs");
const { json } = require("./serializers.cjs");
const { endsWithin } = require("./timing.cjs");
const { replay } = require("./transactions.cjs");

/** @import { Claim } from "./claim.cjs" */
/** @typedef {{ queue: string, serializer: import("./serializers.cjs").Serializer, keepResults: boolean }} Settings */

/** The time that an idle child has to flush its output and exit. */
const EXIT_MS = 1000;

/** The options of this Node.js process, such as loaders, except those that select the program or open a debugger port. */
function inheritedOptions() {
    const takesValue = /^(-e|-p|-pe|--eval|--print|--input-type)$/;
    return process.execArgv.filter((word, at, all) => !takesValue.test(word.split("=")[0]) && !takesValue.test(all[at - 1]) && !/^--inspect/.test(word));
}

/** The path of child.cjs, which a bundle does not contain. */
function childProgram() {
    try {
        return require.resolve("./child.cjs");
    } catch (cause) {
        throw new Error("processes needs the files of the quorate package: keep the package out of the bundle", { cause });
    }
}

class Child {
    #process;
    #serializer;
    /** Whether the child lacks the worker's serializer, so that values travel as structured clones. */
    #clones = false;
    /** @type {{ resolve(message: any): void, reject(error: unknown): void } | undefined} */
    #pending;
    /** @type {Claim | undefined} */
    #claim;
    /** @type {Map<string, number | undefined>} The time limit of each task of the module. */
    timeLimits = new Map();
    isAlive = true;

    /** @param {string} program @param {string} url @param {Settings} settings */
    constructor(program, url, { queue, serializer, keepResults }) {
        this.#serializer = serializer;
        // In a process group of its own, the child gets no signal that is meant for the worker, and can be killed with its descendants.
        this.#process = fork(program, process.argv.slice(2), {
            detached: process.platform !== "win32", execArgv: inheritedOptions(), serialization: "advanced", stdio: ["ignore", "inherit", "inherit", "ipc"],
        });
        this.#process.on("message", (message) => this.#receive(message));
        this.exited = new Promise((resolve) => {
            this.#process.on("error", resolve).on("close", (code, signal) => resolve(new Error(`the child process has exited with ${signal ?? `status ${code}`}`)));
        }).then((error) => {
            this.kill();
            this.#pending?.reject(error);
        });
        const settings = { url, queue, keepResults, isJson: serializer === json, parent: process.pid, discovered: discoveries.own };
        this.ready = this.#request({ type: "load", ...settings }).then((reply) => {
            [this.timeLimits, this.#clones] = [reply.timeLimits, reply.clones];
        });
    }

    /** Has the effects of a handler in this process. The loss of the claim kills the child. @param {Claim} claim */
    async run(claim) {
        const kill = () => this.kill();
        claim.signal.addEventListener("abort", kill);
        this.#claim = claim;
        try {
            const { result, commands } = await this.#request({ type: "run", delivery: claim.delivery, data: this.#clones ? claim.data : undefined });
            if (commands.length > 0) replay(claim.transaction, commands);
            return result === undefined ? undefined : this.#decode(result);
        } finally {
            this.#claim = undefined;
            claim.signal.removeEventListener("abort", kill);
        }
    }

    kill() {
        const [wasAlive, { pid }] = [this.isAlive, this.#process];
        this.isAlive = false;
        if (!wasAlive || pid === undefined) return;
        try {
            process.kill(-pid, "SIGKILL");
        } catch {
            // The group is empty, or the platform has no process groups.
            this.#process.kill("SIGKILL");
        }
    }

    async close() {
        this.#send({ type: "exit" });
        if (!(await endsWithin(this.exited, EXIT_MS))) this.kill();
        await this.exited;
    }

    /** A failure to send is followed by the child's exit. @param {object} message */
    #send(message) {
        this.#process.send?.(message, () => {});
    }

    /** @param {object} message @returns {Promise<any>} */
    #request(message) {
        return new Promise((resolve, reject) => {
            this.#pending = { resolve, reject };
            this.#send(message);
        });
    }

    /** The application can send messages of its own, which are ignored. @param {any} message */
    async #receive(message) {
        const type = message?.quorate;
        if (type === "crashed") this.kill();
        if (type === "done") this.#pending?.resolve(message);
        else if (type === "failed" || type === "crashed") this.#pending?.reject(restoreFailure(message.failure));
        else if (type === "progress") {
            let failure;
            try {
                if (this.#claim?.token === message.token) await this.#claim?.progress(this.#decode(message.progress));
            } catch (error) {
                failure = describeFailure(error);
            }
            this.#send({ type: "progress", number: message.number, failure });
        }
    }

    /** @param {string | Buffer} encoded */
    #decode(encoded) {
        return (this.#clones ? v8 : this.#serializer).deserialize(Buffer.from(encoded));
    }
}

class ProcessPool {
    #program = childProgram();
    #url;
    #settings;
    /** @type {Set<Child>} */
    #children = new Set();
    /** @type {Child[]} */
    #idle = [];
    /** Whether the last child has loaded the module. */
    isWorking = false;
    hasTasks = false;

    /** @param {string | URL} module @param {Settings} settings */
    constructor(module, settings) {
        if (typeof module !== "string" && !module?.href) throw new TypeError("processes is the path or the URL of a module");
        if (IS_CHILD in process) throw new Error("a module that child processes load must not start their worker itself");
        this.#url = moduleUrl(module);
        this.#settings = settings;
    }

    /** Returns an idle child, or starts one. */
    async acquire() {
        for (let child; (child = this.#idle.pop()); ) if (child.isAlive) return child;
        const child = new Child(this.#program, this.#url, this.#settings);
        this.#children.add(child);
        child.exited.then(() => this.#children.delete(child));
        await child.ready.catch((error) => {
            this.isWorking = false;
            child.kill();
            throw new Error(`a child process cannot load ${this.#url}: ${error.message}`, { cause: error });
        });
        [this.isWorking, this.hasTasks] = [true, child.timeLimits.size > 0];
        return child;
    }

    /** @param {Child} child */
    release(child) {
        this.#idle.push(child);
    }

    async close() {
        await Promise.all([...this.#children].map((child) => child.close()));
    }
}

exports.Child = Child;
exports.ProcessPool = ProcessPool;
