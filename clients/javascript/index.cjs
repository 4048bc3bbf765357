// The Node.js client of Quorate, on top of ioredis. Durations are in milliseconds.
//
//     const db = await connect(["10.0.0.1:6379", "10.0.0.2:6379", "10.0.0.3:6379"]);
//     await new Queue(db, "mail").add({ to: "ann" });
//
// The sources in lib/ are CommonJS, so that `import` and `require` get the same classes without a build. The .mjs files re-export them.
"use strict";

module.exports = {
    ...require("./lib/cache.cjs"),
    ...require("./lib/connect.cjs"),
    ...require("./lib/errors.cjs"),
    ...require("./lib/job_handle.cjs"),
    ...require("./lib/jobs.cjs"),
    ...require("./lib/lock.cjs"),
    ...require("./lib/queue.cjs"),
    ...require("./lib/quorate.cjs"),
    ...require("./lib/rate_limiter.cjs"),
    ...require("./lib/serializers.cjs"),
    ...require("./lib/subscriber.cjs"),
    ...require("./lib/worker.cjs"),
};
