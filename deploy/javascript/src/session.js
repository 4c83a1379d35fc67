/** @import { Operation, Reply } from "./types.js" */
import { SteleError } from "./errors.js";

/** Stores the session tokens of the most recently used documents, for read-your-writes. */
export class Session {
  static DOCUMENTS_MAX = 1024;
  // A server accepts this many tokens in a request. A token covers this many documents too.
  static TOKENS_MAX = 32;
  static HEADER_CHARS_MAX = 6000;
  // Tokens by id, or by "key KEY" until the id is known. Concurrent requests leave several.
  /** @type {Map<string, string[]>} */
  #tokens = new Map();
  /** @type {Map<string, string>} */
  #ids = new Map();

  /** @param {Operation[]} operations */
  tokensFor(operations) {
    const newestFirst = operations.flatMap(
      (operation) => this.#tokens.get(this.#nameOf(operation)) ?? [],
    );
    let charsLeft = Session.HEADER_CHARS_MAX;
    return [...new Set(newestFirst)]
      .slice(0, Session.TOKENS_MAX)
      .filter((token) => (charsLeft -= token.length + 1) >= 0);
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
      const own = operation instanceof SteleError ? [] : this.tokensFor([operation]);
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
   * Store a response's token for `documents`, which are [operation, optional id] pairs.
   * @param {[operation: Operation, id?: string][]} documents
   * @param {Reply} reply
   */
  record(documents, { headers, sessionTokens }) {
    const token = headers.get("Stele-Session");
    if (!token) return;
    for (const [operation, id] of documents.slice(-Session.TOKENS_MAX)) {
      const key = operation.key ?? operation.idempotency_key;
      const oldName = this.#nameOf(operation),
        name = id || oldName;
      if (key && id) Session.#put(this.#ids, key, id);
      const known = new Set([oldName, name].flatMap((each) => this.#tokens.get(each) ?? []));
      // The new token includes those that its request has sent.
      const others = [...known].filter(
        (other) => other !== token && !sessionTokens.includes(other),
      );
      this.#tokens.delete(oldName);
      Session.#put(this.#tokens, name, [token, ...others].slice(0, Session.TOKENS_MAX));
    }
  }

  /** @param {string[]} rejected */
  forget(rejected) {
    for (const [name, tokens] of this.#tokens) {
      if (tokens.some((token) => rejected.includes(token))) this.#tokens.delete(name);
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
