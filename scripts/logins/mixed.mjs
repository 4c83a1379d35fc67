// The JavaScript counterpart of mixed.py, with the same input and output.
import { Stele, SteleError } from "../../deploy/javascript/stele.mjs";
import { runPlan } from "./plans.mjs";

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

await runPlan({
  connect: (urls) => new Stele(urls),
  logIn: (store) => logIn(store, {}),
  make: (store, call) => OPERATIONS[call.operation](store, call),
  SteleError,
});
