// Runs calls of stele.mjs for tests/clients/drivers.py: one line of JSON in, one line out.
import { createInterface } from "node:readline";
import { Stele, SteleError } from "../../deploy/javascript/stele.mjs";

// Values that JSON lacks.
const SPECIAL = {
  nan: () => NaN,
  inf: () => Infinity,
  bytes: () => new Uint8Array([120]),
  date: () => new Date(0),
  signal: (ms) => AbortSignal.timeout(ms),
  tokens: (tokens) => async () => tokens.shift() ?? new Promise(() => {}),
};
const revive = (_, value) => (value?.$ ? SPECIAL[value.$](value.value) : value);

let client;
async function run([method, ...args]) {
  try {
    if (method === "new") return { value: ((client = new Stele(...args)), null) };
    return { value: (await client[method](...args)) ?? null };
  } catch (error) {
    // fetch reports network failures as a TypeError with a cause.
    const isArgument = error instanceof TypeError && !error.cause;
    const code = error instanceof SteleError ? error.code : isArgument ? "argument" : error.name;
    return {
      error: { code: code ?? null, outcome: error.outcome ?? null, message: error.message },
    };
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  console.log(JSON.stringify(await Promise.all(JSON.parse(line, revive).map(run))));
}
