// Cache stampede prevention: 100 readers request a missing page at once, and its origin, which takes 500 ms, is queried once.
//
//     node page_cache.mjs [port]
import { setTimeout as pause } from "node:timers/promises";
import { Redis } from "ioredis";

const db = new Redis({ port: Number(process.argv[2] ?? 7001) });
let asked = 0;

/** @param {string} name */
async function askTheSource(name) {
    asked++;
    await pause(500);
    return `the text of ${name}`;
}

/** @param {string} name @returns {Promise<string>} */
async function page(name) {
    for (;;) {
        const found = await db.get(name);
        if (found !== null) return found;
        // One reader gets the cache lease, and the others poll. BLOCK would stall the connection that all readers share.
        const [, token] = await db.call("GETLEASE", name, 5000);
        if (token !== null) {
            const value = await askTheSource(name);
            // IFTOKEN rejects the value if the key was invalidated while the origin was being queried.
            await db.call("SET", name, value, "IFTOKEN", token, "PX", 60_000, "JITTER", 6000);
            return value;
        }
        await pause(50);
    }
}

await db.del("page:7");
const readers = await Promise.all(Array.from({ length: 100 }, () => page("page:7")));
console.log("readers:", readers.length, "asked:", asked);
db.disconnect();
