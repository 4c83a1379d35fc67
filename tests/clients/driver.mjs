// Runs calls of stele.mjs for tests/clients/drivers.py: one line of JSON in, one line out.
import { createInterface } from "node:readline";
import { Stele, SteleError } from "../../deploy/javascript/stele.mjs";

// Values that JSON lacks.
const SPECIAL = {
  nan: () => NaN,
  inf: () => Infinity,
  bytes: (hex) => Buffer.from(hex, "hex"),
  date: () => new Date(0),
  signal: (ms) => AbortSignal.timeout(ms),
  tokens: (tokens) => async () => tokens.shift() ?? new Promise(() => {}),
};
const revive = (_, value) => (value?.$ ? SPECIAL[value.$](value.value) : value);

// The accessors of a document are not enumerable, so JSON would leave them out.
const showAccessors = (_, value) =>
  value?.data instanceof Uint8Array
    ? { ...value, data: Buffer.from(value.data).toString("hex"), media_type: value.mediaType }
    : value;

function describe(error) {
  // fetch reports a failure of the network as a TypeError too.
  const isArgument = error instanceof TypeError && !/^(fetch failed|terminated)$/.test(error.message);
  const code = error instanceof SteleError ? error.code : isArgument ? "argument" : error.name;
  return {
    error: {
      code: code ?? null,
      outcome: error.outcome ?? null,
      message: error.message,
      ended_by: error.endedBy ?? null,
      ended_at: error.endedAt ?? null,
    },
  };
}

let client;
async function run([method, ...args]) {
  try {
    if (method === "new") return { value: ((client = new Stele(...args)), null) };
    const [owner, name] = method.startsWith("secrets.")
      ? [client.secrets, method.split(".")[1]]
      : [client, method];
    const value = (await owner[name](...args)) ?? null;
    if (method !== "getMany") return { value };
    return { each: value.map((item) => (item instanceof Error ? describe(item) : { value: item })) };
  } catch (error) {
    return describe(error);
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  const results = await Promise.all(JSON.parse(line, revive).map(run));
  console.log(JSON.stringify(results, showAccessors));
}
