// Writes with node-redis while a node is killed, and then checks every acknowledged write.

const assert = require("node:assert/strict");
const { createClient } = require("redis");

const CONCURRENT = 10;

async function main() {
  const clients = [2, 3].map((RESP) => createClient({ url: process.argv[2], RESP }));
  // The client reports a lost connection here, and reconnects.
  for (const client of clients) await client.on("error", () => {}).connect();
  const lossy = await createClient({ url: process.env.LOSSY_URL }).on("error", () => {}).connect();
  await clients[0].set("lose-reply:js", "secret");
  await assert.rejects(lossy.getDel("lose-reply:js"), /Socket closed/);
  assert.equal(await clients[0].exists("lose-reply:js"), 0);
  // The client is reconnecting, and destroying it meanwhile would leave that socket open.
  await lossy.ping();
  await lossy.close();
  const stored = [];
  const failures = [];
  let count = 0;
  const write = (client, key = `js:${count++}`) =>
    client.set(key, `value of ${key}`, { expiration: { type: "EX", value: 600 } }).then(
      () => stored.push(key),
      (error) => failures.push(error),
    );
  const writeMany = () =>
    Promise.all(clients.flatMap((client) => Array.from({ length: CONCURRENT }, () => write(client))));

  await writeMany();
  assert.deepEqual(failures, []);
  console.log(`node-redis ${require("redis/package.json").version}`);
  let isKilled = false;
  process.stdin.on("data", () => (isKilled = true));
  while (!isKilled) await writeMany();
  for (let round = 0; round < 5; round++) await writeMany();
  // Only the commands in flight on the killed node may fail.
  assert.ok(failures.length <= CONCURRENT * clients.length, failures.join("\n"));

  for (const [number, client] of clients.entries()) {
    const values = await Promise.all(stored.map((key) => client.get(key)));
    assert.deepEqual(values, stored.map((key) => `value of ${key}`));
    await assert.rejects(client.set(stored[number], "other"), /write-once/);
    assert.deepEqual([await client.del(`js:absent`), await client.ping()], [0, "PONG"]);
  }
  assert.deepEqual((await Promise.all(clients.map((c) => c.del(stored[0])))).sort(), [0, 1]);
  for (const client of clients) await client.close();
  console.log(`all ${stored.length} acknowledged SETs read back; ${failures.length} failed at the kill`);
}

main();
