// Checks that ioredis, with the option from docs/redis.md, repeats no command and reconnects.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const Redis = require("ioredis");

async function connect(url) {
  // The client reports a lost connection as an event, and reconnects.
  const client = new Redis(url, { maxRetriesPerRequest: 0 }).on("error", () => {});
  await ready(client);
  return client;
}

function ready(client) {
  return new Promise((resolve) => client.once("ready", resolve));
}

async function main() {
  const [client, lossy] = await Promise.all([process.argv[2], process.env.LOSSY_URL].map(connect));
  await client.set("lose-reply:ioredis", "secret");
  await assert.rejects(lossy.getdel("lose-reply:ioredis"), /max retries/);
  assert.equal(await client.exists("lose-reply:ioredis"), 0);
  lossy.disconnect();

  await client.set("ioredis:before", "one", "EX", 600);
  const reconnected = ready(client);
  console.log(`ioredis ${require("ioredis/package.json").version}`);
  await Promise.all([once(process.stdin, "data"), reconnected]);
  await client.set("ioredis:after", "two");
  assert.deepEqual(await client.mget("ioredis:before", "ioredis:after"), ["one", "two"]);
  await assert.rejects(client.set("ioredis:before", "other"), /write-once/);
  assert.equal(await client.getdel("ioredis:before"), "one");
  await client.quit();
  console.log("SET, MGET and GETDEL work; a lost reply is an error");
}

main();
