// Makes the calls of calls.py with the JavaScript client, and prints their results as JSON.

import { json } from "node:stream/consumers";

const { Stele } = await import(process.argv[2]);

async function run({ url, steps: [preparation, call] }) {
  const client = new Stele(url, { deadlineMs: 120_000, tryTimeoutMs: 60_000 });
  const key = crypto.randomUUID();
  const evaluate = (code, prepared) =>
    new Function("c", "T", "K", "p", `return ${code}`)(client, "the-content", key, prepared);
  // A client hedges and probes only after its first response.
  await evaluate("c.create(T)");
  const prepared = await evaluate(preparation);
  await fetch(`${url}/arm`);
  return { result: (await evaluate(call, prepared)) ?? null };
}

function failure({ code, name, outcome, message }) {
  return { "<failure>": `${code ?? name} ${outcome}`, message };
}

const plans = await json(process.stdin);
console.log(JSON.stringify(await Promise.all(plans.map((plan) => run(plan).catch(failure)))));
