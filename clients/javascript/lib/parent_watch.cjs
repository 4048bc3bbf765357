// A thread that kills a child process once its parent is gone, even if a handler blocks the event loop. Not part of the public interface.
"use strict";
const { setInterval } = require("node:timers");
const { workerData: parent } = require("node:worker_threads");

setInterval(() => process.ppid === parent || process.kill(-process.pid, "SIGKILL"), 200);
