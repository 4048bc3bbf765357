// Requests to the node, with the credentials of the user who has signed in.

import { make, note } from "./dom.js";

/** Longer than the node's own timeouts for reads and for actions. */
const TIMEOUT_MS = { GET: 15_000, POST: 45_000 };

/** An error response. */
export class Refusal extends Error {
    /** @param {number} status @param {string} message */
    constructor(status, message) {
        super(message);
        this.status = status;
    }
}

/** The Authorization header. It is kept only in memory. */
let authorization = "";
/**
 * The requests that the user may not make. They are not repeated, because each refusal is a line in ACL LOG.
 * @type {Map<string, Refusal>}
 */
const refused = new Map();

/** @param {string} name @param {string} password */
export function basicAuthorization(name, password) {
    return `Basic ${btoa(String.fromCharCode(...new TextEncoder().encode(`${name}:${password}`)))}`;
}

/** @param {string} header empty to sign out */
export function setAuthorization(header) {
    authorization = header;
    refused.clear();
}

/** Lets refused requests be tried again, because permissions may have changed. */
export function forgetRefusals() {
    refused.clear();
}

/**
 * @param {"GET" | "POST"} method @param {string} path below /dashboard/ @param {string} login @param {number} timeoutMs
 * @returns {Promise<any>}
 */
export async function request(method, path, login = authorization, timeoutMs = TIMEOUT_MS[method]) {
    const headers = { "X-Quorate-Console": "1", ...(login ? { Authorization: login } : {}) };
    const response = await fetch(`/dashboard/${path}`, { method, headers, signal: AbortSignal.timeout(timeoutMs) });
    const found = await response.json().catch(() => null);
    if (!response.ok || found === null) throw new Refusal(response.status, found?.error ?? `HTTP status ${response.status}`);
    return found;
}

/** @param {string} path @returns {Promise<any>} */
export async function get(path) {
    const [known, login] = [refused.get(path), authorization];
    if (known) throw known;
    try {
        const found = await request("GET", path);
        // The reply to one user must not be shown to the next.
        return login === authorization ? found : await get(path);
    } catch (error) {
        if (login !== authorization) return get(path);
        if (error instanceof Refusal && [401, 403].includes(error.status)) refused.set(path, error);
        throw error;
    }
}

/** @param {unknown} error */
export function messageOf(error) {
    return error instanceof Refusal ? error.message : "The node does not answer.";
}

/** What a panel shows in place of its data. @param {unknown} error @param {string} what */
export function explain(error, what) {
    if (error instanceof Refusal && error.status === 401) {
        // sign-in.js handles the click.
        return note(make("button", { type: "button", class: "link sign-in" }, "Sign in"), ` to see ${what}.`);
    }
    if (error instanceof Refusal && error.status === 403) return note(`You may not see ${what}: ${error.message}`);
    return make("p", { class: "note bad" }, messageOf(error));
}

/**
 * Wraps a function that loads a panel, so that a slow request is not repeated while it is pending.
 * @param {() => Promise<void>} load
 */
export function oneAtATime(load) {
    let isPending = false;
    return async () => {
        if (isPending) return;
        isPending = true;
        try {
            await load();
        } finally {
            isPending = false;
        }
    };
}
