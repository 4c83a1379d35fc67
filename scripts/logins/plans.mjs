// The JavaScript counterpart of plans.py.
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

const WARM_UP_LOGINS = 3;

/** Run the plan on standard input. `connect` returns what `logIn` and `make` get as a client. */
export async function runPlan({ connect, logIn, make, SteleError }) {
  const input = createInterface({ input: process.stdin });
  const lines = input[Symbol.asyncIterator]();
  const { clients, calls } = JSON.parse((await lines.next()).value);
  const stores = clients.map(connect);
  for (const store of stores) {
    for (let number = 0; number < WARM_UP_LOGINS; number++) await logIn(store);
  }
  console.log();
  await lines.next();
  input.close();
  const startedMs = performance.now();

  async function makeTimed(call) {
    const dueMs = startedMs + 1000 * call.at_s;
    await sleep(Math.max(0, dueMs - performance.now()));
    call.late_ms = performance.now() - dueMs;
    try {
      await make(stores[call.client], call);
    } catch (error) {
      if (!(error instanceof SteleError)) throw error;
      call.error = error.code;
    }
    call.ms = performance.now() - dueMs;
  }

  await Promise.all(calls.map(makeTimed));
  console.log(JSON.stringify(calls));
}
