// Combines concurrent calls into bulk requests. The Python client's combining.py has the rules.

/** @import * as api from "../stele.mjs" */
/** @import { Call, Json, Operation, Reply, Request, Setback, Shared } from "./types.js" */
/** @import { Server } from "./policy.js" */
import { Dispatch } from "./dispatch.js";
import { NO_RESPONSE, SteleError, withAbortOutcome } from "./errors.js";
import { Delivery } from "./exchange.js";
import { HEDGED_BODY_BYTES_MAX } from "./hedging.js";
import { hasChosenKey } from "./operations.js";
import { History, isTransient } from "./policy.js";
import { DELETE_NONCE_HEADER, combinedRequest, kindOf, setsChosenKey } from "./requests.js";
import { Session } from "./session.js";

const CALLS_MAX = 64;
const REQUEST_CHARS_MAX = 128 * 1024;
const DEADLINE_SPREAD_MS = 50;
const ABANDON_AFTER_MS = 100;
// How long nothing is combined after a rejection, or after a response above this size.
const PAUSE_MS = 60_000;
const RESPONSE_BYTES_MAX = 2 * 1024 * 1024;
// A call's own request would have ended with these errors too.
const CONCLUSIVE_CODES = ["not-found", "deleted", "key-reused", "generation-required"];
// A test's fake timers may replace the global one later, and never run it.
const afterInput = Reflect.get(globalThis, "setImmediate");

/**
 * What a combined request has done for one of its calls.
 * @typedef {Setback | { server: Server, result: Json, reply: Reply }} Share
 */
/**
 * A call that waits for a combined request. It is settled with undefined if it is to be sent alone.
 * @typedef {object} Member
 * @property {Call} call
 * @property {Request} request
 * @property {string} encoded
 * @property {PromiseWithResolvers<Share | undefined>} share
 * @property {{ controller: AbortController, members: Member[] }} [group]
 */

/** Runs the requests of one client, and combines those that start together. */
export class Combiner {
  /** @type {Map<string, Member[]>} */
  #queues = new Map();
  #callCount = 0;
  #aloneUntil = -Infinity;

  /**
   * Send a request, or its operation `combinesAs` together with others.
   * @param {Shared} shared
   * @param {Call} call
   * @param {Request} request
   */
  async run(shared, call, request) {
    const operation = request.combinesAs;
    const isAlone = !this.#callCount++ || performance.now() < this.#aloneUntil;
    try {
      let setback;
      if (operation && !isAlone && shared.hedging.isCluster && isNodesOwn(fetch)) {
        const tokens = call.session.tokensFor(request.operations ?? []);
        const share = await this.#shareOf(shared, call, request, {
          ...operation,
          session: tokens.join(),
        });
        const outcome =
          share && "result" in share ? outcomeOf(share, call, request, tokens) : share;
        if (outcome && !("error" in outcome)) return outcome;
        setback = outcome;
        if (setback && !setback.maybeApplied) {
          if (setback.error.outcome === "not_applied") call.effects.count--;
          if (CONCLUSIVE_CODES.includes(setback.error.code)) throw setback.error;
        }
      }
      return await new Dispatch(shared, call, request).run(setback);
    } finally {
      this.#callCount--;
    }
  }

  /**
   * @param {Shared} shared
   * @param {Call} call
   * @param {Request} request
   * @param {Operation} operation
   */
  async #shareOf(shared, call, request, operation) {
    const encoded = JSON.stringify(operation);
    if (encoded.length > HEDGED_BODY_BYTES_MAX || call.signal?.aborted) return undefined;
    /** @type {Member} */
    const member = { call, request, encoded, share: Promise.withResolvers() };
    const kind = `${operation.op} ${request.hedgeAs} ${operation[hasChosenKey]} ${call.query}`;
    if (!this.#queues.size) afterInput(() => this.#flush(shared));
    this.#queues.getOrInsert(kind, []).push(member);
    const abort = () => withdraw(member);
    call.signal?.addEventListener("abort", abort);
    try {
      return await member.share.promise;
    } finally {
      call.signal?.removeEventListener("abort", abort);
    }
  }

  /** @param {Shared} shared */
  #flush(shared) {
    const queues = this.#queues;
    this.#queues = new Map();
    for (const queue of queues.values()) {
      const waiting = queue.filter(({ call }) => !call.signal?.aborted);
      if (waiting.length === 1) waiting.pop()?.share.resolve(undefined);
      for (const [server, routed] of byServer(shared, waiting)) {
        for (const members of split(routed)) void this.#send(shared, server, members);
      }
    }
  }

  /**
   * @param {Shared} shared
   * @param {Server} server
   * @param {Member[]} members
   */
  async #send(shared, server, members) {
    if (members.length === 1) return members[0].share.resolve(undefined);
    const [{ call: first, request }] = members;
    const group = { controller: new AbortController(), members };
    const { signal } = group.controller;
    const call = { ...first, signal, session: new Session(), effects: { count: 0 } };
    const nonce = request.headers?.[DELETE_NONCE_HEADER];
    for (const member of members) {
      // A delete's own retry must find the trace that this request leaves.
      if (nonce && member.request.headers) member.request.headers[DELETE_NONCE_HEADER] = nonce;
      member.group = group;
      member.call.effects.count++;
    }
    const encoded = members.map((member) => member.encoded);
    const dispatch = new Dispatch(shared, call, combinedRequest(request, encoded));
    try {
      const reply = await dispatch.runOneRound(server);
      if (Number(reply.headers.get("Content-Length")) > RESPONSE_BYTES_MAX) this.#pause();
      members.forEach(({ share }, at) =>
        share.resolve({
          server: dispatch.server ?? server,
          result: reply.value.results[at],
          reply,
        }),
      );
    } catch (error) {
      if (!(error instanceof SteleError))
        return members.forEach(({ share }) => share.reject(error));
      if (!isTransient(error)) this.#pause();
      // A proxy may have mangled the response to a success.
      const maybeApplied = error.outcome === "unknown" || error.code === "not-stele";
      for (const { share } of members) {
        share.resolve({ server: dispatch.server ?? server, error: copyOf(error), maybeApplied });
      }
    }
  }

  #pause() {
    this.#aloneUntil = performance.now() + PAUSE_MS;
  }
}

/** @type {WeakMap<typeof fetch, boolean>} */
const ownFetches = new WeakMap();

/**
 * Whether a fetch function is Node's. A framework's wrapper, such as that of Next.js, must see each
 * call in the context of its own page. Other runtimes may forbid requests to share any IO.
 * @param {typeof fetch} send
 */
function isNodesOwn(send) {
  return ownFetches.getOrInsertComputed(
    send,
    () => Delivery.isObservable() && String(send).includes("internal/deps/undici"),
  );
}

/**
 * End an aborted call, and abandon its request if that is the last call, or a write.
 * @param {Member} member
 */
function withdraw({ call, request, share, group }) {
  share.reject(withAbortOutcome(call.signal?.reason, call));
  if (!group) return;
  const detail = "the request was abandoned, because another call in it was aborted";
  const abandon = () => group.controller.abort(new SteleError({ ...NO_RESPONSE, detail }));
  if (group.members.every((other) => other.call.signal?.aborted)) abandon();
  else if (request.method !== "GET") setTimeout(abandon, ABANDON_AFTER_MS);
}

/**
 * Turn a call's result into the reply to its own request, or into a setback.
 * @param {{ server: Server, result: Json, reply: Reply }} share
 * @param {Call} call
 * @param {Request} request
 * @param {string[]} sessionTokens
 * @returns {Reply | Setback}
 */
function outcomeOf({ server, result, reply }, call, request, sessionTokens) {
  const { status, id, created_at, delete_at, checksum, generation, problem, document } = result;
  const fields = new Map([
    ["Stele-Session", result.session],
    ["Stele-Receipt", result.receipt],
    ["Idempotency-Replayed", result.replayed && "true"],
    ["Content-Location", id && `/documents/${id}`],
  ]);
  const headers = /** @type {Headers} */ (/** @type {unknown} */ (fields));
  const created = { id, status: "ACTIVE", created_at, delete_at, checksum };
  const value = document ?? (generation ? { ...created, generation } : created);
  const own = { status, value, headers, sessionTokens, wasHedged: reply.wasHedged };
  if (!problem) return own;
  if (problem.code === "deleted") {
    call.session.record(
      (request.operations ?? []).map((operation) => [operation]),
      own,
    );
  }
  const error = new SteleError({ status, ...problem });
  return { server, error, maybeApplied: Boolean(reply.maybeApplied) };
}

/**
 * Each call may change the `outcome` of its error.
 * @param {SteleError} error
 */
function copyOf(error) {
  return new SteleError(/** @type {api.Problem} */ ({ ...error }), { cause: error.cause });
}

/**
 * Divide calls among servers that are replicas of their documents.
 * @param {Shared} shared
 * @param {Member[]} members
 * @returns {Generator<[Server, Member[]]>}
 */
function* byServer({ servers, sender }, members) {
  const now = performance.now();
  let unsorted = members.map((member) => ({ member, tail: sender.tailOf(member.request) }));
  while (unsorted.length) {
    const { member, tail } = unsorted[0];
    const history = new History(kindOf(member.request, member.call));
    const server = servers.first(history, now, tail, setsChosenKey(member.request));
    const routing = server.routing && now < server.routing.expiresAt ? server.routing : undefined;
    const { served = [], others = [] } = Object.groupBy(unsorted, (each, at) =>
      !at || !routing || each.tail === undefined || routing.owns(each.tail) ? "served" : "others",
    );
    yield [server, served.map((each) => each.member)];
    unsorted = others;
  }
}

/**
 * Divide calls, in order, into groups that each fit one request.
 * @param {Member[]} members
 */
function split(members) {
  /** @type {Member[][]} */
  const groups = [];
  let freeChars = 0;
  let until = -Infinity;
  for (const member of members) {
    freeChars -= member.encoded.length;
    if (freeChars < 0 || member.call.deadline > until || groups.at(-1)?.length === CALLS_MAX) {
      groups.push([]);
      freeChars = REQUEST_CHARS_MAX - member.encoded.length;
      until = member.call.deadline + DEADLINE_SPREAD_MS;
    }
    groups[groups.length - 1].push(member);
  }
  return groups;
}
