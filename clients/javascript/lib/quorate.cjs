// ioredis with idempotent retries:
//
//     import { Quorate } from "quorate";
//     const db = await Quorate.open({ port: 7001 });
//     await db.incr("hits"); // executed once, however often ioredis sends it
//
// Each write and each script gets a number in a ONCE session, and keeps it when ioredis sends it again. This includes pipelines and
// `enableAutoPipelining`. A transaction of `multi()` gets one number. At most 256 numbers are in flight; later commands wait in order.
//
// - MIGRATE, PUBLISH, FT.DROPINDEX, administrative commands and transactions of `multi({ pipeline: false })` are sent unchanged, so
//   ioredis's own retries may execute them twice.
// - A transaction that follows WATCH, or that contains anything but reads, writes, scripts and PUBLISH, is never sent again. It fails
//   with an AbortError if its connection breaks.
// - A transaction is discarded, and fails with an AbortError, if the connection has broken since its WATCH.
// - If the server has forgotten the session, or the session belongs to another user, the client opens a new one and sends the commands
//   again. The caller gets the error if an earlier attempt may have been executed, or if a later write has been executed.
// - If a retry fails with CLUSTERDOWN, NOREPLICAS, MISCONF, OOM, OVERLOADED or LOADING, the caller gets UNKNOWN, because an earlier
//   attempt may have been executed. After another error or a blocking timeout, the client first uses up the number, so that a stalled
//   node cannot execute an earlier attempt afterwards. If that fails, the caller gets UNKNOWN.
// - `duplicate()` returns a plain Redis. Open another client instead.
"use strict";
const { load } = require("./modules.cjs");
const { Buffer } = load("node:buffer");
const { Command, Redis, ReplyError } = load("ioredis");

/** The server remembers this many numbers of a session, counted back from the highest one. */
const WINDOW = 256;
/** A shard forgets a session that has not used it for an hour. The client replaces its session well before that. */
const SESSION_MS = 30 * 60 * 1000;
/** The server has rejected the session, and has not executed this attempt. */
const REFUSAL = /^(FORGOTTEN this session|NOPERM this ONCE session belongs to another user)/;
/** A node can give these errors without looking up the number, so they say nothing about an earlier attempt. */
const NOT_APPLIED = /^(?:EXECABORT [^:]*: )?(CLUSTERDOWN|NOREPLICAS|MISCONF|OOM|OVERLOADED|LOADING) /;
/** An earlier attempt that arrives late cannot contradict these errors. */
const FINAL = /^(?:EXECABORT [^:]*: )?(UNKNOWN|FORGOTTEN|NOCLAIM) /;

const CHANGES_USER = new Set(["auth", "hello", "reset"]);
/** These wait for the replies to all numbered commands, because a refused command must be resent in the same connection state. */
const CHANGES_CONNECTION = new Set([...CHANGES_USER, "select", "multi", "watch", "subscribe", "psubscribe", "ssubscribe", "quit"]);
const ENDS_TRANSACTION = new Set(["exec", "discard", "reset"]);
const PUBLISHES = new Set(["publish", "spublish"]);
/** Commands that ioredis sends itself while it connects, and when it restores the state of the previous connection. */
const HANDSHAKE = new Set(["auth", "hello", "client", "readonly", "info"]);
const RESTORES = new Set(["select", "subscribe", "psubscribe", "ssubscribe"]);

const nameOf = (command) => command.name.toLowerCase();
const ignore = () => {};

/** One command, or one transaction from MULTI to EXEC. */
class Request {
    /** @type {"write" | "read" | "other"} Only writes get a number. */
    kind = "other";
    session = "";
    number = 0;
    /** How often it was written to a socket under this number. */
    sent = 0;
    /** Whether it was refused and then given a new number. */
    isRenewed = false;
    /** @type {string[]} The errors of the commands of a transaction, which precede that of its EXEC. */
    stepErrors = [];
    isIntercepted = false;
    /** Whether the client has tried to use up its number. */
    isRetired = false;
    isSettled = false;
    /** @type {(() => void) | undefined} Delivers the withheld reply to the caller. */
    deliver;

    constructor(command, stream) {
        this.commands = [command];
        this.stream = stream;
    }

    /** The command whose reply completes the request. */
    get last() {
        return this.commands.at(-1);
    }

    get isTransaction() {
        return this.commands.length > 1;
    }
}

class Quorate extends Redis {
    /** @type {Map<string, "write" | "read">} Empty until `open` has asked the server. */
    #kinds = new Map();
    /** @type {Set<string>} The commands that may block. */
    #blocking = new Set();
    /** Empty if a session must be opened before the next write. */
    #session = "";
    #expires = 0;
    #next = 1;
    #isBeginning = false;

    /** @type {Request[]} Requests not yet passed to ioredis, starting at `#head`. */
    #waiting = [];
    #head = 0;
    /** @type {Request | undefined} A transaction whose EXEC has not been queued yet. */
    #collecting;
    /** @type {Set<Request>} Numbered requests without a reply, oldest first. */
    #inFlight = new Set();
    /** @type {Request[]} Refused writes and the reads after them. They are sent again in the next session. */
    #refused = [];
    /** @type {WeakMap<object, Request>} Commands already passed to ioredis. It passes them to `sendCommand` again after a reconnect. */
    #dispatched = new WeakMap();

    /** @type {{ socket?: unknown } | undefined} The socket of the first WATCH since the last transaction. */
    #watch;
    #isInMulti = false;
    #isRestoring = false;
    #isScheduled = false;

    /** Connects and opens a session. @param {import("ioredis").RedisOptions} options */
    static async open(options) {
        const db = new this(options);
        try {
            const known = await db.call("COMMAND");
            db.#adopt(await db.call("ONCE"));
            for (const [name, , flags] of known) {
                if ([...flags].includes("blocking")) db.#blocking.add(name);
                if ([...flags].includes("write")) db.#kinds.set(name, "write");
                else if ([...flags].includes("readonly")) db.#kinds.set(name, "read");
            }
        } catch (error) {
            db.disconnect();
            throw error;
        }
        for (const name of ["eval", "evalsha", "fcall", "xgroup"]) db.#kinds.set(name, "write");
        for (const name of ["eval_ro", "evalsha_ro", "fcall_ro"]) db.#kinds.set(name, "read");
        // A node executes the last three outside the Raft log, where ONCE does not apply. FT.DROPINDEX does so with DD.
        for (const name of ["once", "migrate", "lolwut", "ft.dropindex"]) db.#kinds.delete(name);
        // QSTART is idempotent, and a recorded reply could confirm a claim that has expired since. ATOMIC needs no number of its own.
        for (const name of ["qstart", "atomic"]) db.#kinds.set(name, "read");
        return db;
    }

    /** @override */
    sendCommand(command, stream) {
        const [name, known] = [nameOf(command), this.#dispatched.get(command)];
        if (known) {
            // A transaction is sent again as a whole, with its EXEC.
            if (command === known.last) this.#transmit(known);
            return command.promise;
        }
        if (this.#kinds.size === 0 || (!stream && this.#isInternal(command))) {
            this.#dispatched.set(command, new Request(command, stream));
            return super.sendCommand(command, stream);
        }
        if (typeof this.options.commandTimeout === "number") command.setTimeout(this.options.commandTimeout);
        if (stream && this.#collecting?.stream === stream) {
            this.#collecting.commands.push(command);
            if (ENDS_TRANSACTION.has(name)) this.#collecting = undefined;
        } else {
            this.#waiting.push(new Request(command, stream));
            this.#collecting = stream && name === "multi" ? this.#waiting.at(-1) : undefined;
            // A pipeline passes all its commands in one tick. If it has no EXEC, none will come.
            if (this.#collecting) this.#schedule();
        }
        this.#dispatchWaiting();
        return command.promise;
    }

    /** @override */
    setStatus(status, ...rest) {
        super.setStatus(status, ...rest);
        if (status !== "ready") return;
        // ioredis restores the database and the subscriptions in this tick.
        this.#isRestoring = true;
        // With this option it drops unanswered commands, and never settles them.
        if (!this.options.autoResendUnfulfilledCommands) {
            for (const request of this.#inFlight) if (request.sent > 0) this.#inFlight.delete(request);
            this.#isBeginning = false;
        }
        this.#schedule();
    }

    /** When ioredis fails its queued commands, the requests queued here fail too. @override */
    flushQueue(error, options) {
        super.flushQueue(error, options);
        if (options?.offlineQueue === false) return;
        const requests = [...this.#refused.splice(0), ...this.#waiting.splice(0).slice(this.#head)];
        [this.#head, this.#isBeginning] = [0, false];
        this.#inFlight.clear();
        for (const request of requests) this.#fail(request, error);
    }

    /** Whether ioredis needs a command to set up its connection. Such a command cannot wait behind those of the application. */
    #isInternal(command) {
        const name = nameOf(command);
        if (this.status !== "connect") return this.#isRestoring && RESTORES.has(name);
        return name === "select" ? command.args[0] === String(this.condition.select) : HANDSHAKE.has(name);
    }

    #schedule() {
        if (this.#isScheduled) return;
        this.#isScheduled = true;
        Promise.resolve().then(() => {
            [this.#isScheduled, this.#isRestoring, this.#collecting] = [false, false, undefined];
            this.#dispatchWaiting();
        });
    }

    /** Passes the waiting requests to ioredis in order, up to the first one that has to wait. */
    #dispatchWaiting() {
        if (this.#refused.length > 0) return this.#begin();
        while (this.#head < this.#waiting.length) {
            const request = this.#waiting[this.#head];
            if (request === this.#collecting || !this.#prepare(request)) break;
            this.#head++;
            this.#dispatch(request);
        }
        if (this.#head * 2 >= this.#waiting.length) [this.#waiting, this.#head] = [this.#waiting.slice(this.#head), 0];
    }

    /** Classifies a request, and numbers it if it writes. Returns false if it has to wait. */
    #prepare(request) {
        request.kind = this.#kindOf(request);
        if (request.kind === "other") return this.#inFlight.size === 0 || !CHANGES_CONNECTION.has(nameOf(request.commands[0]));
        if (request.kind === "read") return true;
        if (this.#session === "" || Date.now() > this.#expires) {
            this.#begin();
            return false;
        }
        const [oldest] = this.#inFlight;
        if (oldest && (oldest.session !== this.#session || this.#next - oldest.number >= WINDOW)) return false;
        [request.session, request.number, request.sent] = [this.#session, this.#next++, 0];
        this.#inFlight.add(request);
        return true;
    }

    #kindOf(request) {
        if (this.#isInMulti) return "other";
        if (!request.isTransaction) return this.#kinds.get(nameOf(request.last)) ?? "other";
        const names = request.commands.slice(1, -1).map(nameOf);
        const onlyData = names.every((name) => this.#kinds.has(name) || PUBLISHES.has(name));
        if (this.#watch || nameOf(request.last) !== "exec" || !onlyData) return "other";
        if (names.some((name) => this.#kinds.get(name) === "write")) return "write";
        return names.some((name) => PUBLISHES.has(name)) ? "other" : "read";
    }

    #dispatch(request) {
        for (const command of request.commands) {
            const name = nameOf(command);
            if (name === "exec" && this.#watch) this.#requireWatch(command, this.#watch);
            if (name === "multi") this.#isInMulti = true;
            else if (ENDS_TRANSACTION.has(name)) [this.#isInMulti, this.#watch] = [false, undefined];
            else if (!this.#isInMulti && name === "watch") this.#watch ??= this.#recordSocket(command);
            else if (!this.#isInMulti && name === "unwatch") this.#watch = undefined;
            if (CHANGES_USER.has(name)) this.#session = "";
            // When a connection breaks, ioredis aborts the commands whose index does not continue a pipeline, and sends the others again.
            command.pipelineIndex = request.isTransaction && request.kind === "other" ? -1 : undefined;
            this.#dispatched.set(command, request);
        }
        if (request.kind === "write" || (request.kind === "read" && this.#inFlight.size > 0)) this.#intercept(request);
        this.#transmit(request);
    }

    /** Returns an object that gets the socket to which a command was last written. */
    #recordSocket(command) {
        const written = {};
        const { toWritable } = command;
        command.toWritable = (socket) => {
            written.socket = this.stream;
            return toWritable.call(command, socket);
        };
        return written;
    }

    /** Turns an EXEC into DISCARD on any other socket than that of its WATCH, because a new connection watches nothing. */
    #requireWatch(command, watch) {
        const { toWritable } = command;
        command.toWritable = (socket) => {
            if (this.stream === watch.socket) return toWritable.call(command, socket);
            command.resolve = () => command.reject(Object.assign(new Error("the connection broke after WATCH"), { name: "AbortError" }));
            return new Command("discard").toWritable(socket);
        };
    }

    #transmit(request) {
        const commands = [...request.commands];
        if (request.isTransaction && request.kind === "write") {
            const step = new Command("once", [request.session, request.number]);
            step.promise.catch(ignore);
            step.inTransaction = true;
            this.#dispatched.set(step, request);
            commands.splice(-1, 0, step);
        }
        for (const command of commands) super.sendCommand(command, request.stream && this.#batchingStream);
    }

    /** Replaces the stream of a pipeline, which writes nothing until it has all commands. This one writes at the end of the tick. */
    #batchingStream = {
        isPipeline: true,
        destination: { redis: this },
        write: (data) => {
            const socket = this.stream;
            if (!socket.writableCorked) {
                socket.cork();
                process.nextTick(() => socket.uncork());
            }
            socket.write(data);
        },
    };

    /** Adds the number to the encoded request, and inspects its reply. The command keeps its name, by which ioredis decodes the reply. */
    #intercept(request) {
        if (request.isIntercepted) return;
        request.isIntercepted = true;
        const command = request.last;
        const { resolve, reject } = command;
        const isWrite = request.kind === "write";
        // Every attempt must have the same text, but ioredis alternates between EVAL and EVALSHA.
        for (const each of isWrite ? request.commands : []) {
            const { toWritable } = each;
            let line;
            if (each !== command) {
                const rejectStep = each.reject;
                each.reject = (error) => {
                    request.stepErrors.push(error.message);
                    rejectStep(error);
                };
            }
            each.toWritable = (socket) => {
                line ??= toWritable.call(each, socket);
                if (each === command) request.sent++;
                return request.isTransaction ? line : numbered(line, each.args.length + 1, request);
            };
        }
        const mayRunLater = () => isWrite && request.sent > 1 && !request.isRetired && this.#inFlight.has(request);
        command.resolve = (reply) => {
            // The last reply of a numbered transaction is that of its ONCE.
            const own = isWrite && request.isTransaction && Array.isArray(reply) ? reply.slice(0, -1) : reply;
            if (reply === null && this.#blocking.has(nameOf(command)) && mayRunLater()) this.#retire(request, () => resolve(own), reject);
            else this.#answered(request, false, () => resolve(own));
            return command.promise;
        };
        command.reject = (error) => {
            if (isWrite && request.sent > 1) markUnknown(error, request);
            const isRefused = isWrite && REFUSAL.test(error.message);
            if (error.name === "ReplyError" && !isRefused && !FINAL.test(error.message) && mayRunLater()) this.#retire(request, () => reject(error), reject);
            else this.#answered(request, isRefused, () => reject(error));
        };
    }

    /**
     * Uses up the number of a request with a command that changes nothing, and then delivers its reply. The server records no blocking
     * timeout, and no error that has changed nothing. A stalled node could still execute an earlier attempt.
     */
    async #retire(request, deliver, reject) {
        request.isRetired = true;
        try {
            // The first key selects the shard that records the number, and all keys together select the region.
            const keys = await this.#keys(request);
            await this.#ask("once", [request.session, request.number, ...(keys.length > 0 ? ["EXISTS", ...keys] : ["PING"])]);
            this.#answered(request, false, deliver);
        } catch (error) {
            // The request has a recorded reply, which this fetches.
            if (error.message.startsWith("ERR this number was used")) return this.#transmit(request);
            const unknown = new ReplyError(`UNKNOWN an earlier attempt may still be applied: ${error.message}`);
            this.#answered(request, false, () => reject(unknown));
        }
    }

    async #keys(request) {
        const keys = [];
        for (const { name, args } of request.isTransaction ? request.commands.slice(1, -1) : request.commands) {
            // ERR means that the command has no keys, or is malformed.
            const own = await this.#ask("command", ["GETKEYS", name, ...args]).catch((error) => (error.message.startsWith("ERR ") ? [] : Promise.reject(error)));
            keys.push(own);
        }
        return keys.flat();
    }

    /** Sends a command ahead of the waiting requests. */
    #ask(name, args) {
        const command = new Command(name, args);
        this.#dispatch(new Request(command));
        return command.promise;
    }

    /** Delivers a reply, or holds it back if the request is going to be sent again. */
    #answered(request, isRefused, deliver) {
        const wasInFlight = this.#inFlight.delete(request);
        if (isRefused && request.session === this.#session) this.#session = "";
        const isHeld = this.#refused.length > 0 && request.deliver !== undefined;
        const repeats = request.kind === "read" ? this.#refused.length > 0 : isRefused && request.sent === 1 && !request.isRenewed;
        if (repeats && !request.isSettled && !isHeld) {
            request.deliver = deliver;
            this.#refused.push(request);
        } else {
            // This write may have been executed. Sending the refused ones now would change their order.
            if (wasInFlight && (!isRefused || request.sent > 1)) for (const held of this.#refused.splice(0)) this.#settle(held, held.deliver);
            this.#settle(request, deliver);
        }
        this.#schedule();
    }

    #settle(request, deliver) {
        request.isSettled = true;
        deliver();
    }

    #fail(request, error) {
        request.isSettled = true;
        for (const command of request.commands) command.reject(error);
    }

    /** Opens a session. Its reply follows the replies to all commands in flight, so all refusals are known by then. */
    #begin() {
        if (this.#isBeginning) return;
        this.#isBeginning = true;
        const command = new Command("once");
        const finish = (error) => {
            this.#isBeginning = false;
            const again = this.#refused.splice(0).filter((request) => !request.isSettled);
            for (const request of again) [request.isRenewed, request.deliver] = [true, undefined];
            [this.#waiting, this.#head] = [[...again, ...this.#waiting.slice(this.#head)], 0];
            // The write that needed the session fails. The next one tries again.
            if (error && this.#waiting[0]?.kind === "write") this.#fail(this.#waiting.shift(), error);
            this.#dispatchWaiting();
        };
        command.promise.then((session) => {
            this.#adopt(session);
            finish();
        }, finish);
        this.#dispatch(new Request(command));
    }

    #adopt(session) {
        [this.#session, this.#next, this.#expires] = [String(session), 1, Date.now() + SESSION_MS];
    }
}

/** Rewrites the error of a retry that says "not applied", which the caller would take for the outcome of all attempts. */
function markUnknown(error, { stepErrors }) {
    const code = [error.message, ...stepErrors].map((message) => NOT_APPLIED.exec(message)?.[1]).find(Boolean);
    if (code) error.message = `UNKNOWN an earlier attempt may have been applied, and the last one has failed with ${code}`;
}

/** Puts `ONCE session number` in front of an encoded command of `count` words. */
function numbered(line, count, { session, number }) {
    const words = ["ONCE", session, String(number)].map((word) => `$${word.length}\r\n${word}\r\n`);
    const head = `*${count + 3}\r\n${words.join("")}`;
    const rest = line.slice(line.indexOf("\r\n") + 2);
    return typeof rest === "string" ? head + rest : Buffer.concat([Buffer.from(head), rest]);
}

exports.Quorate = Quorate;
