// What the JavaScript probes share: the release's client, and the plans of calls.py.

import { readFileSync } from "node:fs";

export const { Stele } = await import(process.argv[2]);
export const plans = JSON.parse(readFileSync(0, "utf8"));
export const PATIENT = { deadlineMs: 120_000, tryTimeoutMs: 60_000 };

/** Return a function that runs the steps of one call, which share a key. */
export function evaluator() {
  const key = crypto.randomUUID();
  return async (client, code, prepared) =>
    new Function("c", "T", "K", "p", `return ${code}`)(client, "the-content", key, prepared);
}

export function failure(error) {
  return { "<failure>": error.code ?? error.name, message: error.message };
}
