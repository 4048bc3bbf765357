// node-redis counts until its input ends. It does not reconnect: only a notification can take it to another node.
const { createClient } = require("redis");

async function main() {
  const client = createClient({ url: process.argv[2], socket: { reconnectStrategy: false } });
  await client.connect();
  let goesOn = true;
  process.stdin.on("end", () => (goesOn = false)).resume();
  for (let n = 1; goesOn; n++) {
    require("node:assert").equal(await client.incr("js"), n);
    await new Promise((resolve) => setTimeout(resolve, 5));
  }
  await client.close();
}

main();
