/** @import * as api from "../stele.mjs" */
/** @import { Call } from "./types.js" */
import { bearer } from "./arguments.js";
import { NO_RESPONSE, SteleError } from "./errors.js";
import { Timeout, withTimeout } from "./time.js";

const TOKEN_RENEWAL_MS = 1000;

/** Supplies the Authorization header. Concurrent requests share one call of a token function. */
export class Token {
  /** @type {(() => unknown) | undefined} */
  #source;
  /** @type {string | undefined} */
  #header;
  /** @type {Promise<string> | undefined} */
  #pending;
  #renewsAfter = -Infinity;

  /** @param {api.ClientOptions["token"]} source */
  constructor(source) {
    if (typeof source === "function") this.#source = source;
    else this.#header = bearer(source, "token");
  }

  /** @param {Call} call */
  async header(call) {
    return this.#header ?? this.#fetch(call);
  }

  /**
   * Try to renew a rejected token. Returns the new header, or undefined if it is unchanged.
   * @param {string | undefined} rejected
   * @param {Call} call
   */
  async renew(rejected, call) {
    if (this.#source && this.#header === rejected) {
      if (!this.#pending) {
        // Clients that are locked out must not flood the issuer of their tokens.
        if (performance.now() < this.#renewsAfter) return undefined;
        this.#renewsAfter = performance.now() + TOKEN_RENEWAL_MS;
      }
      await this.#fetch(call);
    }
    return this.#header === rejected ? undefined : this.#header;
  }

  /** @param {Call} call */
  async #fetch(call) {
    this.#pending ??= Promise.resolve()
      .then(() => this.#source?.())
      .then((token) => (this.#header = bearer(token, "the token that the function returned")))
      .finally(() => (this.#pending = undefined));
    const pending = this.#pending;
    const leftMs = call.deadline - performance.now();
    return withTimeout(leftMs, call.signal, () => pending).catch((error) => {
      if (!(error instanceof Timeout)) throw error;
      const detail = "the token function did not return before the deadline";
      throw new SteleError({ ...NO_RESPONSE, detail, outcome: "not_applied" });
    });
  }
}
