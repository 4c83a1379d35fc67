// Makes the calls of calls.py with the JavaScript client, and prints their results as JSON.

import { PATIENT, evaluator, failure, plans, Stele } from "./setup.mjs";

const real = fetch;
globalThis.fetch = new Function("real", `return ${process.argv[3]}`)(real);

async function run({ url, steps: [preparation, call], has_default_attempts }) {
  const options = has_default_attempts ? { deadlineMs: PATIENT.deadlineMs } : PATIENT;
  const [client, evaluate] = [new Stele(url, options), evaluator()];
  const startedAt = performance.now();
  // A client hedges only after its first response.
  await evaluate(client, "c.create(T)");
  const prepared = await evaluate(client, preparation);
  await real(`${url}/arm/${(performance.now() - startedAt) / 1000}`);
  return { result: (await evaluate(client, call, prepared)) ?? null };
}

console.log(JSON.stringify(await Promise.all(plans.map((plan) => run(plan).catch(failure)))));
