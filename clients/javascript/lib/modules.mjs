// Provides the modules of modules.cjs. Each .mjs entry point imports this file first. Not part of the public interface.
import * as ioredis from "ioredis";
import buffer from "node:buffer";
import childProcess from "node:child_process";
import crypto from "node:crypto";
import perfHooks from "node:perf_hooks";
import querystring from "node:querystring";
import timers from "node:timers";
import timerPromises from "node:timers/promises";
import url from "node:url";
import util from "node:util";
import v8 from "node:v8";
import { provide } from "./modules.cjs";

provide({
    ioredis,
    "node:buffer": buffer,
    "node:child_process": childProcess,
    "node:crypto": crypto,
    "node:perf_hooks": perfHooks,
    "node:querystring": querystring,
    "node:timers": timers,
    "node:timers/promises": timerPromises,
    "node:url": url,
    "node:util": util,
    "node:v8": v8,
});
