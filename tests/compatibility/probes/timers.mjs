// Makes the calls of calls.py as an application's unit tests do: with fake timers and a stub of
// fetch. The stub replays a real response. A call must have ended once its deadline has come.

import { once } from "node:events";
import { request } from "node:http";
import { text as readText } from "node:stream/consumers";
import { PATIENT, evaluator, failure, plans, Stele } from "./setup.mjs";

const never = () => new Promise(() => {});
const after = (ms) => (replay) => new Promise((go) => setTimeout(go, ms)).then(replay);
const SERVERS = {
  "no response": never,
  "no connection": () => Promise.reject(new TypeError("fetch failed")),
  "503 from a proxy": async () => ({ status: 503, headers: new Headers(), text: async () => "" }),
  "a response after 0.9 s": after(900),
  "a response after 7 s": after(7000),
};
const DEADLINES = { "1 s": [1000, { deadlineMs: 1000 }], default: [10_000, {}] };

let now, timers;
let timerCount = 0;
const nextDue = () => Math.min(...[...timers.values()].map(([due]) => due));

function runTimersAt(time) {
  now = time;
  for (const [id, [due, run]] of [...timers]) if (due <= now && timers.delete(id)) run();
}

const settle = () => new Promise(setImmediate);

// The ways in which a test advances its clock to `end`.
const CLOCKS = {
  "timer by timer": async (end) => {
    while (nextDue() <= end) {
      runTimersAt(nextDue());
      await settle();
    }
  },
  "without awaiting": (end) => {
    while (nextDue() <= end) runTimersAt(nextDue());
    now = end;
  },
  "in one jump": runTimersAt,
};

/** Like fetch, whose pool and bodies would go on using the timers once they are fake. */
async function send(url, { method, headers, body }) {
  const [response] = await once(
    request(url, { method, headers, agent: false }).end(body),
    "response",
  );
  const [status, text] = [response.statusCode, await readText(response)];
  return {
    ok: status < 300,
    status,
    headers: new Headers(response.headers),
    text: async () => text,
  };
}

async function recordResponse({ url, steps: [preparation, call] }) {
  let latest;
  globalThis.fetch = async (target, init) => {
    const response = await send(target, init);
    // The loser of a probe can arrive after the call's own response.
    if (!target.endsWith("/probe")) latest = response;
    return response;
  };
  const [client, evaluate] = [new Stele(url, PATIENT), evaluator()];
  const prepared = await evaluate(client, preparation);
  await Promise.allSettled([evaluate(client, call, prepared)]);
  return { replay: () => latest, call: (fake) => evaluate(fake, call, prepared) };
}

async function probe({ replay, call }, server, [deadlineMs, options], advance) {
  [now, timers] = [0, new Map()];
  globalThis.fetch = () => server(replay);
  let outcome = failure({ code: "no end", message: "the call has outlasted its deadline" });
  call(new Stele("http://127.0.0.1:1", options)).then(
    () => (outcome = {}),
    (error) => (outcome = failure(error)),
  );
  await settle();
  await advance(deadlineMs);
  await settle();
  return outcome;
}

const recorded = [];
for (const plan of plans) recorded.push(await recordResponse(plan));

Math.random = () => 0.5;
performance.now = () => now;
globalThis.setTimeout = (run, ms) => (timers.set(++timerCount, [now + ms, run]), timerCount);
globalThis.clearTimeout = (id) => timers.delete(id);

const results = [];
for (const each of recorded) {
  const outcomes = {};
  for (const [serverName, server] of Object.entries(SERVERS)) {
    for (const [deadlineName, deadline] of Object.entries(DEADLINES)) {
      for (const [clockName, advance] of Object.entries(CLOCKS)) {
        const name = `${serverName}, ${deadlineName} deadline, ${clockName}`;
        outcomes[name] = await probe(each, server, deadline, advance);
      }
    }
  }
  results.push(outcomes);
}
console.log(JSON.stringify(results));
