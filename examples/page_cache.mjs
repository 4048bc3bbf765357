// Cache stampede prevention: 100 readers request a missing page at once, and its origin, which takes 500 ms, is queried once.
//
//     node page_cache.mjs [host:port ...]
import { setTimeout as pause } from "node:timers/promises";
import { cached, connect } from "quorate";

const db = await connect(process.argv.length > 2 ? process.argv.slice(2) : "127.0.0.1:7001");
let asked = 0;

/** @param {number} number */
async function load(number) {
    asked++;
    await pause(500);
    return `the text of page ${number}`;
}

const page = cached(db, load, { key: (number) => `page:${number}`, ttl: 60_000, lease: 5000 });
await page.invalidate(7);
const readers = await Promise.all(Array.from({ length: 100 }, () => page(7)));
console.log("readers:", readers.length, "asked:", asked);
db.disconnect();
