// Runs the bursts of the JavaScript client, as worker.py does: `node worker.mjs PATH/stele.mjs`.
import { randomBytes, randomUUID } from "node:crypto";
import { createInterface } from "node:readline";

const { Stele } = await import(process.argv[2]);
const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
const stele = new Stele(JSON.parse((await lines.next()).value).urls);
const quorum = { consistency: "quorum", sloppy: false };
const login = { purpose: "login" };

async function bulk(operations, options = {}) {
  const results = await stele.bulk(operations, options);
  const failed = results.find(({ problem }) => problem);
  if (failed) throw new Error(failed.problem.detail);
  return results.map(({ id }) => id);
}

const each = (op) => (id) => ({ op, id });
const calls = {
  create: async (text) => (await stele.create(text)).id,
  read: (id) => stele.get({ id }),
  "quorum read": (id) => stele.get({ id }, quorum),
  delete: (id) => stele.delete({ id }),
  "keyed create": async (text) => (await stele.create(text, { key: randomUUID() })).id,
  take: (id) => stele.take({ id }),
  put: async (text) => (await stele.put(text, { key: randomUUID() })).id,
  erase: (id) => stele.delete({ id }, { erase: true }),
  "secret create": async (text) =>
    (await stele.secrets.create(text, { ...login, ttlSeconds: 300 })).ticket,
  "secret take": (ticket) => stele.secrets.take(ticket, login),
  "bulk create": (texts) => bulk(texts.map((content) => ({ op: "create", content }))),
  "bulk read": (ids) => bulk(ids.map(each("get"))),
  "bulk quorum read": (ids) => bulk(ids.map(each("get")), quorum),
  "bulk delete": (ids) => bulk(ids.map(each("delete"))),
};
console.log(JSON.stringify(Object.keys(calls)));

let names = [];
for await (const line of lines) {
  const { operation, count, size, in_flight } = JSON.parse(line);
  const creates = /(create|put)$/.test(operation);
  const isBulk = operation.startsWith("bulk");
  const text = () => randomBytes(size / 2).toString("hex");
  const given = creates ? Array.from({ length: count }, text) : names;
  const queue = (isBulk ? [given] : given).entries();
  const results = [];
  const work = async () => {
    for (const [number, item] of queue) results[number] = await calls[operation](item);
  };
  const [cpu, started] = [process.cpuUsage(), performance.now()];
  await Promise.all(Array.from({ length: in_flight }, work));
  const { user, system } = process.cpuUsage(cpu);
  console.log(JSON.stringify([(user + system) / 1e6, (performance.now() - started) / 1e3]));
  if (creates) names = isBulk ? results[0] : results;
}
