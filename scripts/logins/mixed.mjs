// The JavaScript counterpart of mixed.py, with the same input and output.
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Stele, SteleError } from "../../deploy/javascript/stele.mjs";

const WARM_UP_LOGINS = 3;
const [purpose, CONTENT] = ["login", "code"];

function check(call, { content }) {
  if (content !== CONTENT) call.error = "wrong content";
}

async function logIn(store, call, subjects) {
  const made = await store.secrets.create(CONTENT, { purpose, ttlSeconds: 900, subjects });
  call.handle = made.handle;
  check(call, await store.secrets.take(made.ticket, { purpose }));
}

const OPERATIONS = {
  login: (store, call) => logIn(store, call),
  subject: (store, call) => logIn(store, call, [call.argument]),
  take: async (store, call) => check(call, await store.secrets.take(call.argument, { purpose })),
  create: (store) => store.create(CONTENT),
  read: async (store, call) => check(call, await store.get({ id: call.argument })),
  delete: (store, call) => store.delete({ id: call.argument }),
  put: (store, call) => store.put(CONTENT, { key: call.argument }),
  erase: (store, call) => store.eraseSubject(call.argument),
};

const input = createInterface({ input: process.stdin });
const lines = input[Symbol.asyncIterator]();
const { clients, calls } = JSON.parse((await lines.next()).value);
const stores = clients.map((urls) => new Stele(urls));
for (const store of stores) {
  for (let number = 0; number < WARM_UP_LOGINS; number++) await logIn(store, {});
}
console.log();
await lines.next();
input.close();
const startedMs = performance.now();

async function make(call) {
  const dueMs = startedMs + 1000 * call.at_s;
  await sleep(Math.max(0, dueMs - performance.now()));
  call.late_ms = performance.now() - dueMs;
  try {
    await OPERATIONS[call.operation](stores[call.client], call);
  } catch (error) {
    if (!(error instanceof SteleError)) throw error;
    call.error = error.code;
  }
  call.ms = performance.now() - dueMs;
}

await Promise.all(calls.map(make));
console.log(JSON.stringify(calls));
