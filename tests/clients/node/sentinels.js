// ioredis and node-redis with the settings of an application that has used Redis Sentinel: all three nodes are its Sentinels. They
// write to the leader that these name, and go on by themselves when it dies.
const assert = require("node:assert/strict");
const Redis = require("ioredis");
const { createSentinel } = require("redis");
const { nodes, survivors, rounds, together, run, pause } = require("./play");

const addresses = nodes.map((port) => ({ host: "127.0.0.1", port }));

// Setting again does no harm.
async function work(c, who) {
  let again = 0;
  let n;
  for (n of rounds(25)) {
    for (const end = Date.now() + 60_000; ; ) {
      try {
        assert.equal(await c.set(`${who}:${n}`, String(n)), "OK");
        assert.equal(await c.get(`${who}:${n}`), String(n));
        break;
      } catch (error) {
        if (error instanceof assert.AssertionError) throw error;
        assert.ok(Date.now() < end, `${who} does not come back: ${error}`);
        again++;
        await pause(20);
      }
    }
  }
  return { who, count: n + 1, again };
}

async function until(condition, what) {
  for (const end = Date.now() + 20_000; !condition(); await pause(20)) assert.ok(Date.now() < end, what);
}

run(async () => {
  const io = new Redis({ sentinels: addresses, name: "mymaster", role: "master", failoverDetector: true });
  // It is asking for the leader nearly all the time while there is none, so also when `+switch-master` comes.
  const eager = io.duplicate({ retryStrategy: () => 1 });
  // Then the detector ends the client: docs/guides/clients.md.
  for (const client of [io, eager]) client.on("end", () => client.connect().catch(() => {}));
  const replica = new Redis({ sentinels: addresses, name: "mymaster", role: "slave" });
  const sentinel = createSentinel({ name: "mymaster", sentinelRootNodes: addresses, replicaPoolSize: 1 });
  // Told of each connection that breaks and of each node that does not answer.
  for (const client of [io, eager, replica, sentinel]) client.on("error", () => {});
  await sentinel.connect();
  assert.equal(sentinel.getMasterNode().port, nodes[0]);
  await io.ping();
  assert.equal(io.stream.remotePort, nodes[0]);
  await replica.ping();
  assert.ok(survivors.includes(replica.stream.remotePort));

  const clients = { ioredis: io, eager, replica, "node-redis": sentinel };
  const results = await together(...Object.entries(clients).map(([who, client]) => () => work(client, who)));
  for (const { who, count } of results)
    for (let n = 0; n < count; n++) assert.equal(await io.get(`${who}:${n}`), String(n), "an acknowledged SET was lost");
  await until(() => survivors.includes(sentinel.getMasterNode()?.port), "node-redis finds the new leader");
  assert.ok(survivors.includes(io.stream.remotePort));
  return Object.fromEntries(results.map(({ who, again }) => [who, again]));
});
