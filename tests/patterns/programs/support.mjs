// What connections.mjs and handlers.mjs share. Their argument is the address of a node.
import { once } from "node:events";
import net from "node:net";
import { setTimeout as pause } from "node:timers/promises";

export const address = process.argv[2];

export async function until(condition) {
    while (!(await condition())) await pause(10);
}

export function gate() {
    let open;
    return Object.assign(new Promise((resolve) => (open = resolve)), { open });
}

/** A TCP relay to the node. `isStalled` discards requests. `loseReplyTo` breaks the connection once, after a request that matches. */
export async function startRelay() {
    const sockets = new Set();
    const server = net.createServer((client) => {
        const [host, port] = address.split(":");
        const node = net.connect(Number(port), host);
        let losesReply = false;
        relay.connections++;
        client.on("data", (data) => {
            relay.requests += data;
            if (relay.loseReplyTo?.test(data)) [losesReply, relay.loseReplyTo] = [true, undefined];
            if (!relay.isStalled) node.write(data);
        });
        // A transaction has to reach its EXEC first.
        node.on("data", (data) => (losesReply ? /^(\+\w+\r\n)+$/.test(data) || client.destroy() : client.write(relay.editReply(data))));
        for (const socket of [client, node]) sockets.add(socket.unref().on("error", () => {}).on("close", () => (client.destroy(), node.destroy())));
    });
    await once(server.listen(0, "127.0.0.1").unref(), "listening");
    const { port } = server.address();
    const relay = {
        port, address: `127.0.0.1:${port}`, connections: 0, requests: "", isStalled: false, loseReplyTo: undefined,
        editReply: (data) => data,
        count: (command) => relay.requests.toUpperCase().split(`\r\n${command}\r\n`).length - 1,
        refuse() {
            server.removeAllListeners("connection").on("connection", (client) => client.destroy());
            sockets.forEach((socket) => socket.destroy());
        },
    };
    return relay;
}

/** Runs scenarios concurrently. Each gets its name, for use as a key. */
export async function runAll(scenarios) {
    const late = (name) => pause(90_000, null, { ref: false }).then(() => Promise.reject(new Error(`unfinished: ${name}`)));
    await Promise.all(Object.entries(scenarios).map(([name, run]) => Promise.race([run(name), late(name)]).then(() => console.log(name))));
}
