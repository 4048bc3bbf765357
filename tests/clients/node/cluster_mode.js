// The cluster or Sentinel client of ioredis or of node-redis: see test_cluster_mode_clients.py.
const readline = require("node:readline");

const nodes = JSON.parse(process.argv.at(-1)).map((port) => ({ host: "127.0.0.1", port }));
const keys = Array.from({ length: 100 }, (_, n) => `key:${n}`);
const library = "#!lua name=lib\nredis.register_function('echo', function(keys, args) return args[1] end)";

const sum = async (numbers) => (await Promise.all(numbers)).reduce((total, number) => total + Number(number), 0);
const count = (some, expected, command) => sum(some.map(async (key) => (await command(key)) === expected));

const keySteps = (c) => ({
  write: (value) => count(keys, "OK", (key) => c.set(key, value)),
  read: (value) => count(keys, value, (key) => c.get(key)),
});

// Without these, the libraries wait forever for a node that is silent.
const ioredisTimeouts = { socketTimeout: 10_000 };
const nodeRedisTimeouts = { pingInterval: 1000, socket: { socketTimeout: 10_000, reconnectStrategy: 200 } };

async function keysOf(pages) {
  let total = 0;
  for await (const page of pages) total += page.length;
  return total;
}

// The application sends a command to every primary itself.
async function ioredis() {
  const c = new (require("ioredis").Cluster)(nodes, { redisOptions: ioredisTimeouts }).on("error", () => {});
  const onPrimaries = (command) => c.nodes("master").map(command);
  return {
    ...keySteps(c),
    dbsize: () => sum(onPrimaries((node) => node.dbsize())),
    scan: () => sum(onPrimaries((node) => keysOf(node.scanStream({ count: 30 })))),
    async functions(value) {
      await Promise.all(onPrimaries((node) => node.function("LOAD", library)));
      const calls = await count(keys.slice(0, 10), value, (key) => c.fcall("echo", 1, key, value));
      await Promise.all(onPrimaries((node) => node.function("DELETE", "lib")));
      return calls;
    },
    flush: () => Promise.all(onPrimaries((node) => node.flushall())).then(() => 1),
  };
}

async function nodeRedis() {
  const options = { defaults: { disableOfflineQueue: true, ...nodeRedisTimeouts }, topologyRefreshOnReconnectionAttemptStrategy: 200 };
  const c = require("redis").createCluster({ rootNodes: nodes.map((socket) => ({ socket })), ...options });
  await c.on("error", () => {}).connect();
  return {
    ...keySteps(c),
    dbsize: () => c.dbSize(),
    async scan() {
      let [cursor, total] = ["0", 0];
      do {
        const page = await c.scan(cursor, { COUNT: 30 });
        [cursor, total] = [page.cursor, total + page.keys.length];
      } while (cursor !== "0");
      return total;
    },
    async functions(value) {
      await c.functionLoad(library);
      const calls = await count(keys.slice(0, 10), value, (key) => c.fCall("echo", { keys: [key], arguments: [value] }));
      await c.functionDelete("lib");
      return calls;
    },
    flush: () => c.flushAll().then(() => 1),
  };
}

async function ioredisSentinel() {
  const options = { name: "mymaster", sentinels: nodes, sentinelCommandTimeout: 2000, ...ioredisTimeouts };
  return keySteps(new (require("ioredis"))(options).on("error", () => {}));
}

async function nodeRedisSentinel() {
  const timeouts = { nodeClientOptions: nodeRedisTimeouts, sentinelClientOptions: { pingInterval: 1000, socket: { socketTimeout: 2000 } } };
  const c = require("redis").createSentinel({ name: "mymaster", sentinelRootNodes: nodes, ...timeouts });
  await c.on("error", () => {}).connect();
  return keySteps(c);
}

async function main() {
  const clients = { ioredis, "node-redis": nodeRedis, "ioredis sentinel": ioredisSentinel, "node-redis sentinel": nodeRedisSentinel };
  const steps = await clients[process.argv[2]]();
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [step, value] = line.split(" ");
    console.log("=", await steps[step](value).then(String, (error) => JSON.stringify(String(error))));
  }
  process.exit(0);
}

main();
