// Formats numbers with their units.

const BYTE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

/** At most three significant digits, unless the whole part has more. @param {number} number */
function rounded(number) {
    return String(Math.abs(number) >= 100 ? Math.round(number) : Number(number.toPrecision(3)));
}

/** An exact count: `12,345`. @param {number} number */
export function count(number) {
    return number.toLocaleString("en-US");
}

/** `1 key`, `2 keys`. @param {number} number @param {string} noun */
export function plural(number, noun) {
    return `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
}

/** An approximate count: `12.3k`. @param {number} number */
export function short(number) {
    const units = /** @type {[number, string][]} */ ([[1e9, "G"], [1e6, "M"], [1e3, "k"]]);
    const [size, name] = units.find(([least]) => number >= least) ?? [1, ""];
    return rounded(number / size) + name;
}

/** @param {number} number */
export function bytes(number) {
    const power = Math.min(BYTE_UNITS.length - 1, Math.floor(Math.log2(Math.max(1, number)) / 10));
    return `${rounded(number / 1024 ** power)} ${BYTE_UNITS[power]}`;
}

/** @param {number} us */
export function latency(us) {
    return us >= 1e6 ? `${rounded(us / 1e6)} s` : us >= 1000 ? `${rounded(us / 1000)} ms` : `${rounded(us)} µs`;
}

/** @param {number} ms */
export function duration(ms) {
    if (ms < 1000) return `${Math.round(ms)} ms`;
    const units = /** @type {[number, string][]} */ ([[86400, "days"], [3600, "h"], [60, "min"]]);
    const [seconds, name] = units.find(([length]) => ms / 1000 >= length * 2) ?? [1, "s"];
    return `${Number((ms / 1000 / seconds).toFixed(ms < 10_000 ? 1 : 0))} ${name}`;
}

/** `3 min ago`, `in 3 min`. @param {number} at @param {number} now */
export function relative(at, now) {
    return Math.abs(at - now) < 1000 ? "now" : at > now ? `in ${duration(at - now)}` : `${duration(now - at)} ago`;
}

/** The browser's local time of day. @param {number} ms */
export function clock(ms) {
    return new Date(ms).toLocaleTimeString("en-GB");
}

/** A moment in UTC, as `quorate restore --time` accepts it. @param {number} ms */
export function utc(ms) {
    const date = new Date(ms);
    return Number.isNaN(date.getTime()) ? `${ms} ms` : date.toISOString().replace("T", " ").replace(/\.\d+Z$/, " UTC");
}
