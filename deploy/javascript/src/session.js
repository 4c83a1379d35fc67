/** @import { Json, Operation, Reply } from "./types.js" */
import { SteleError } from "./errors.js";
import { PRINTABLE_ASCII } from "./requests.js";

// A read with this field sends no tokens, and its result counts only if it has this state.
const expectedState = Symbol("expectedState");

/**
 * Return what identifies the state of a document, or of the problem "deleted", if anything does.
 * @param {Json} shown
 * @returns {string | undefined}
 */
export function stateOf({ checksum, created_at, generation = 0, ended_at }) {
  return created_at ? `${checksum} ${created_at} ${generation}` : (ended_at ?? undefined);
}

/**
 * Whether a read without its tokens has found a state that may be an older one.
 * @param {Operation | SteleError} operation
 * @param {Json} result
 */
export function needsTokens(operation, { document, problem }) {
  if (!(expectedState in operation)) return false;
  const isAboutDocument = document || ["deleted", "not-found"].includes(problem?.code);
  return Boolean(isAboutDocument) && stateOf(document ?? problem) !== operation[expectedState];
}

/**
 * Return the distinct tokens that fit into a header of this length, preferring the first ones.
 * @param {string[]} tokens
 * @param {number} charsLeft
 */
function fitting(tokens, charsLeft) {
  /** @type {string[]} */
  const chosen = [];
  for (const token of new Set(tokens)) {
    if (chosen.length === Session.TOKENS_MAX || token.length >= charsLeft) continue;
    chosen.push(token);
    charsLeft -= token.length + 1;
  }
  return chosen;
}

/** Stores the session tokens of the most recently used documents, for read-your-writes. */
export class Session {
  static DOCUMENTS_MAX = 1024;
  // A server accepts this many tokens in a request. A token covers this many documents too.
  static TOKENS_MAX = 32;
  static HEADER_CHARS_MAX = 6000;
  // `token` has room for two large tokens, and fits a cookie.
  static PASSED_CHARS_MAX = 3700;
  // Tokens by id, or by "key KEY" until the id is known. Concurrent requests leave several. `state`
  // is what all of them record: a result with that same state cannot be older.
  /** @type {Map<string, { tokens: string[], state?: string }>} */
  #seen = new Map();
  /** @type {Map<string, string>} */
  #ids = new Map();
  // A session that continues another sends that one's tokens with every request.
  #inherited;
  // Such a session also sends and passes on the tokens that no later response includes, so that
  // each response sums up all before it.
  #latest;

  constructor(token = "") {
    const parts = token.split(",").map((part) => part.trim());
    const valid = parts.filter((part) => PRINTABLE_ASCII.test(part));
    this.#latest = this.#inherited = fitting(valid, Session.PASSED_CHARS_MAX);
  }

  /** A string from which another client can continue this session. */
  get token() {
    if (this.#latest.length) return this.#latest.join();
    const newestFirst = [...this.#seen.values()].reverse().flatMap(({ tokens }) => tokens);
    return fitting(newestFirst, Session.PASSED_CHARS_MAX).join();
  }

  /** @param {Operation[]} operations */
  tokensFor(operations) {
    const needed = this.#neededTokens(operations);
    return fitting([...needed, ...this.#latest], Session.HEADER_CHARS_MAX);
  }

  /** @param {Operation[]} operations */
  #neededTokens(operations) {
    const newestFirst = operations.flatMap((operation) =>
      expectedState in operation ? [] : (this.#seen.get(this.#nameOf(operation))?.tokens ?? []),
    );
    return fitting([...this.#inherited, ...newestFirst], Session.HEADER_CHARS_MAX);
  }

  /**
   * Split operations into batches of at most `countMax`, whose tokens all fit into one request.
   * @param {(Operation | SteleError)[]} operations
   * @param {number} countMax
   */
  splitByTokens(operations, countMax) {
    /** @type {(Operation | SteleError)[][]} */
    const batches = [];
    let tokens = new Set();
    for (const operation of operations) {
      const own = operation instanceof SteleError ? [] : this.#neededTokens([operation]);
      for (const token of own) tokens.add(token);
      const isTooLong = own.length && [...tokens].join().length >= Session.HEADER_CHARS_MAX;
      const isFull = (batches.at(-1)?.length ?? countMax) === countMax;
      if (isFull || isTooLong || tokens.size > Session.TOKENS_MAX) {
        batches.push([]);
        tokens = new Set(own);
      }
      batches[batches.length - 1].push(operation);
    }
    return batches;
  }

  /**
   * Split reads into batches. A header has room for only three large tokens, so reads of a known
   * state may omit theirs. The caller repeats each read for which `needsTokens`.
   * @param {(Operation | SteleError)[]} reads
   * @param {number} countMax
   */
  splitReads(reads, countMax) {
    const batches = [];
    for (let at = 0; at < reads.length; at += countMax) {
      const group = reads.slice(at, at + countMax);
      const withTokens = this.splitByTokens(group, countMax);
      const omitTokens = () => group.map((read) => this.#withoutTokens(read));
      // Omitting tokens may cost a second round, so it cannot improve on two requests.
      batches.push(
        ...(withTokens.length > 2 ? this.splitByTokens(omitTokens(), countMax) : withTokens),
      );
    }
    return batches;
  }

  /** @param {Operation | SteleError} read */
  #withoutTokens(read) {
    if (read instanceof SteleError) return read;
    const state = this.#seen.get(this.#nameOf(read))?.state;
    return state ? { ...read, [expectedState]: state } : read;
  }

  /**
   * Store a response's token for `documents`, with the state that it has shown of each, if any.
   * @param {[operation: Operation, id?: string, state?: string][]} documents
   * @param {Reply} reply
   */
  record(documents, { headers, sessionTokens }) {
    const token = headers.get("Stele-Session");
    if (!token) return;
    if (this.#inherited.length) {
      const unsent = this.#latest.filter((other) => !sessionTokens.includes(other));
      this.#latest = fitting([token, ...unsent], Session.PASSED_CHARS_MAX);
    }
    for (const [operation, id, state] of documents.slice(-Session.TOKENS_MAX)) {
      const key = operation.key ?? operation.idempotency_key;
      const oldName = this.#nameOf(operation),
        name = id || oldName;
      if (key && id) Session.#put(this.#ids, key, id);
      const known = new Set([oldName, name].flatMap((each) => this.#seen.get(each)?.tokens ?? []));
      // The new token includes those that its request has sent.
      const others = [...known].filter(
        (other) => other !== token && !sessionTokens.includes(other),
      );
      const before = oldName === name ? this.#seen.get(name) : undefined;
      const tokens = [token, ...others].slice(0, Session.TOKENS_MAX);
      const concurrent = state && state === before?.state ? before : { tokens };
      this.#seen.delete(oldName);
      Session.#put(this.#seen, name, others.length ? concurrent : { tokens, state });
    }
  }

  /** @param {string[]} rejected */
  forget(rejected) {
    if (this.#inherited.some((token) => rejected.includes(token))) {
      this.#latest = this.#inherited = [];
    }
    for (const [name, { tokens }] of this.#seen) {
      if (tokens.some((token) => rejected.includes(token))) this.#seen.delete(name);
    }
  }

  /** @param {Operation} operation */
  #nameOf({ id, idempotency_key = "", key = idempotency_key }) {
    return id ?? this.#ids.get(key) ?? `key ${key}`;
  }

  /**
   * @template T
   * @param {Map<string, T>} map
   * @param {string} name
   * @param {T} value
   */
  static #put(map, name, value) {
    map.delete(name);
    map.set(name, value);
    if (map.size > Session.DOCUMENTS_MAX)
      map.delete(/** @type {string} */ (map.keys().next().value));
  }
}
