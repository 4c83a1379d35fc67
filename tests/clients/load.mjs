// Runs the scenarios of scenarios.py with a JavaScript client, in virtual time.
// Usage: node load.mjs < SCENARIOS
import { json } from "node:stream/consumers";
import { Stele, SteleError } from "../../deploy/javascript/stele.mjs";

const scenarios = await json(process.stdin);

let now, seed, busyUntil;
// The latest one is first.
const timers = [];
performance.now = () => now;
Math.random = () => (seed = (seed * 48271) % 2147483647) / 2147483647;
globalThis.clearTimeout = (timer) => (timer.callback = null);
globalThis.setTimeout = (callback, ms) => {
  const timer = { due: now + ms, callback };
  timers.splice(timers.findLastIndex(({ due }) => due > timer.due) + 1, 0, timer);
  return timer;
};
// The client would use it to sleep in real time.
AbortSignal.timeout = () => new AbortController().signal;
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

async function respond({ success, faults, headers: byServer }, { origin, pathname }, init) {
  let found = { body: success };
  for (const fault of faults) {
    const isDue = fault.from_s <= now / 1000 && now / 1000 < fault.until_s;
    const isHit = isDue && fault.urls.includes(origin) && (fault.path ?? pathname) === pathname;
    if (isHit && Math.random() < fault.share) found = fault;
  }
  const { body, delay_s = 0.01, headers: extra = byServer[origin] ?? {} } = found;
  if (!body) return new Promise(() => {});
  const { status = pathname === "/probe" ? 204 : 200 } = body;
  let delayMs = 1000 * delay_s;
  if (found.pauses) delayMs += 1000 * found.until_s - now;
  if (found.queues) {
    busyUntil[origin] = Math.max(busyUntil[origin] ?? 0, now) + delayMs;
    delayMs = busyUntil[origin] - now;
  }
  await sleep(status === 504 ? Number(init.headers["Stele-Timeout-Ms"]) : delayMs);
  if (!status) throw new TypeError("reset");
  const headers = new Map(Object.entries(extra));
  if (body.code) headers.set("Content-Type", "application/problem+json");
  if (status === 429 || status === 503) headers.set("Retry-After", "1");
  return { status, ok: status < 300, headers, text: async () => JSON.stringify(body) };
}

const results = {};
for (const [name, scenario] of Object.entries(scenarios)) {
  [now, seed, busyUntil] = [0, 12345, {}];
  const result = (results[name] = { failed: [], log: [], slowest_s: 0 });
  globalThis.fetch = (text, init) => {
    const url = new URL(text);
    result.log.push([now / 1000, url.origin, url.pathname]);
    return respond(scenario, url, init);
  };
  const deadlineMs = 1000 * scenario.deadline_s;
  const { secrets } = new Stele(Object.values(scenario.regions).flat(), { deadlineMs });
  const calls = scenario.starts_s.map(async (at) => {
    await sleep(1000 * at);
    try {
      await secrets.create("ann", { purpose: "login", ttlSeconds: 300, subjects: scenario.subjects });
      if (scenario.takes) await secrets.take("ticket", { purpose: "login" });
    } catch (error) {
      if (!(error instanceof SteleError)) throw error;
      result.failed.push(at);
    }
    result.slowest_s = Math.max(result.slowest_s, now / 1000 - at);
  });
  while (timers.length) {
    const { due, callback } = timers.pop();
    if (!callback) continue;
    now = due;
    callback();
    await new Promise(setImmediate);
  }
  await Promise.all(calls);
}
console.log(JSON.stringify(results));
