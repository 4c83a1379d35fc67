// Sends a bulk request, and again with the operations that have failed for the moment.

/** @import * as api from "../stele.mjs" */
/** @import { Call, Operation, Shared } from "./types.js" */
/** @import { Session } from "./session.js" */
import { Dispatch } from "./dispatch.js";
import { SteleError, failedResult, withAbortOutcome } from "./errors.js";
import { randomKey } from "./operations.js";
import { backoffMs, isConclusive, isTransient } from "./policy.js";
import { bulkRequest } from "./requests.js";
import { redacted, withAccessors } from "./results.js";
import { stateOf } from "./session.js";
import { sleep } from "./time.js";

/**
 * Run checked operations, among which an error stands for an invalid one.
 * @param {Shared} shared
 * @param {Session} session
 * @param {Call} call
 * @param {(Operation | SteleError)[]} checked
 * @param {boolean} isOnlyBatch
 * @returns {Promise<api.BulkResult[]>}
 */
export async function runBulk(shared, session, call, checked, isOnlyBatch) {
  // Every pending operation is valid, and gets its result below.
  const operations = /** @type {Operation[]} */ (checked);
  /** @type {api.BulkResult[]} */
  const results = checked.map((item) =>
    item instanceof SteleError ? failedResult(item) : { status: 0 },
  );
  let pending = [...checked.keys()].filter((index) => !(checked[index] instanceof SteleError));
  const maybeApplied = new Set();
  const nonce = randomKey();
  for (let retry = 0, isFirst = true; pending.length; isFirst = false) {
    const sent = pending.map((index) => operations[index]);
    let response;
    try {
      response = await new Dispatch(shared, call, bulkRequest(sent, nonce)).run();
    } catch (error) {
      if (!(error instanceof SteleError)) throw error;
      if (error.code === "body-too-large" && isFirst && sent.length > 1) {
        // A proxy has a lower limit than the server.
        const half = checked.length >> 1;
        const first = await runBulk(shared, session, call, checked.slice(0, half), false);
        return [...first, ...(await runBulk(shared, session, call, checked.slice(half), false))];
      }
      // Once some operations have results, the caller must get them.
      if (isFirst && isOnlyBatch) throw error;
      for (const index of pending) results[index] = failedResult(error);
      break;
    }
    /** @type {api.BulkResult[]} */
    const received = response.value.results;
    /** @type {Parameters<Session["record"]>[0]} */
    const known = received.flatMap((result, at) => {
      const { document = result, problem } = result;
      if (problem && problem.code !== "deleted") return [];
      return [[sent[at], document.id, stateOf(problem ?? document)]];
    });
    session.record(known, response);
    for (const result of received) {
      if (result.document) withAccessors(result.document);
      else if (result.checksum) redacted(result);
    }
    pending.forEach((index, at) => (results[index] = received[at]));
    const limited = new Set();
    for (const index of pending) {
      const { problem } = results[index];
      if (problem && (response.maybeApplied || problem.outcome === "unknown"))
        maybeApplied.add(index);
      if (problem?.code === "generation-required" && operations[index].generation == null) {
        operations[index].generation = problem.generation;
        limited.add(index);
      }
    }
    pending = pending.filter((index) => {
      const { problem } = results[index];
      return limited.has(index) || (problem && isTransient(problem));
    });
    if (limited.size === pending.length) continue;
    // The rest of a full response has not failed, so it needs neither a pause nor a retry.
    const isFull = pending.every((index) => results[index].problem?.code === "response-full");
    if (isFull && pending.length < sent.length) continue;
    // Sending a delete with its generation is no retry, so it needs no budget.
    if (!(await backOff(shared, call, retry++))) pending = [...limited];
  }
  for (const index of maybeApplied) {
    const { problem } = results[index];
    if (problem && !isConclusive(problem, operations[index].op !== "get"))
      problem.outcome = "unknown";
  }
  return results;
}

/**
 * Back off before a bulk retry. Returns false if time or budget is used up.
 * @param {Shared} shared
 * @param {Call} call
 * @param {number} retry
 */
async function backOff({ budget }, call, retry) {
  const waitMs = backoffMs(retry, Math.random());
  if (performance.now() + waitMs >= call.deadline || budget.state !== "available") return false;
  budget.spend();
  await sleep(waitMs, call.signal).catch((error) => {
    throw withAbortOutcome(error, call);
  });
  return true;
}
