// The JavaScript counterpart of application.py, with the same arguments and output.
import { randomUUID } from "node:crypto";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";

// The variable names the source tree of another release.
const tree = process.env.CLIENT_TREE ?? "../..";
const { Stele, SteleError } = await import(`${tree}/deploy/javascript/stele.mjs`);

const LOGINS_PER_DOCUMENT = 5;
const purpose = "login link";
const [loginsPerSecond, ...urls] = process.argv.slice(2);
const store = new Stele(urls, { token: process.env.STELE_TOKEN });

async function logIn(user, result) {
  const made = await store.secrets.create(user, { purpose, ttlSeconds: 900, subjects: [user] });
  result.home = made.home;
  return (await store.secrets.take(made.ticket, { purpose })).content;
}

async function useDocument(content) {
  const { id } = await store.create(content);
  const document = await store.get({ id });
  await store.delete({ id });
  return document.content;
}

async function report(kind, use) {
  const [result, content, startedMs] = [{ kind }, randomUUID(), performance.now()];
  try {
    if ((await use(content, result)) !== content) {
      Object.assign(result, { home: "", error: "wrong content" });
    }
  } catch (error) {
    if (!(error instanceof SteleError)) throw error;
    result.error = `${error.code}: ${error.detail}`;
  }
  console.log(JSON.stringify({ ...result, seconds: (performance.now() - startedMs) / 1000 }));
}

process.stdin.resume();
const startedMs = performance.now();
for (let number = 0; !process.stdin.readableEnded; number++) {
  const waitMs = startedMs + (1000 * number) / loginsPerSecond - performance.now();
  // A late application must yield too, or it would never read a response.
  await (waitMs > 0 ? sleep(waitMs) : nextTurn());
  report("login", logIn);
  if (number % LOGINS_PER_DOCUMENT === 0) report("document", useDocument);
}
