// The error of a failed request, and the errors that the client builds itself.

/** @import * as api from "../stele.mjs" */
/** @import { Call, Json } from "./types.js" */
/** @import { Server } from "./policy.js" */

// Marks the errors of every copy of this module.
const IS_STELE_ERROR = Symbol.for("stele-client.SteleError");
// Any other cause of a document's end, such as one from a later release, is reported as "unknown".
const ENDINGS = ["taken", "deleted", "erased", "expired"];
/** @type {Pick<api.Problem, "code" | "title" | "retryable">} */
export const NO_RESPONSE = { code: "no-response", title: "No response", retryable: true };
/** @type {Record<string, [status: number, title: string]>} */
const REJECTIONS = {
  "invalid-id": [400, "The document id is not valid"],
  "invalid-query": [400, "The query string is not valid"],
  "invalid-header": [400, "A request header is not valid"],
  unauthorized: [401, "A valid token is needed"],
  "scope-missing": [403, "The token does not permit this"],
  "invalid-ticket": [404, "The ticket or handle is not valid"],
  "no-such-erasure": [404, "There is no such erasure"],
  "content-too-large": [413, "The content is too long"],
  "body-too-large": [413, "The request body is too long"],
  "invalid-document": [422, "The body has invalid fields"],
};
/** @type {Record<number, api.ErrorCode>} */
const PROXY_CODES = { 401: "unauthorized", 403: "scope-missing", 413: "body-too-large" };

// The constructor below copies a problem's fields, which a class body cannot declare without adding
// them to every error.
const ProblemError =
  /** @type {new (message: string, options?: ErrorOptions) => Error & Omit<api.Problem, "cause">} */ (
    /** @type {unknown} */ (Error)
  );

/**
 * A failed request. `code` is the server's problem code ("not-found", "deleted", ...), or
 * "no-response", "untrusted" (a bad certificate), "not-stele" (something else responded) or
 * "take-outcome-unknown" (the document may have been erased without being returned).
 * `outcome` reports whether the request took effect: "not_applied", "unknown" or "applied".
 */
export class SteleError extends ProblemError {
  /**
   * @param {Pick<api.Problem, "code" | "title" | "detail"> & Partial<api.Problem>} problem
   * @param {ErrorOptions} [options]
   */
  constructor(problem, options = undefined) {
    super(`${problem.title}: ${problem.detail}`, options);
    // A problem's `cause` says how a document ended, but an Error's is the underlying error.
    const { cause, ended_at, ...fields } = problem;
    this.retryable = false;
    /** @type {api.Outcome} */
    this.outcome = "unknown";
    Object.assign(this, fields);
    if (problem.code === "deleted" || problem.code === "ticket-expired") {
      this.endedBy = cause && ENDINGS.includes(cause) ? cause : "unknown";
      this.endedAt = ended_at ?? null;
    }
    this.name = "SteleError";
  }

  get [IS_STELE_ERROR]() {
    return true;
  }

  /**
   * A bundler, or `require` beside `import`, can load several copies of this class.
   * @param {any} value
   * @returns {value is SteleError}
   */
  static [Symbol.hasInstance](value) {
    if (this !== SteleError) return super[Symbol.hasInstance](value);
    return value?.[IS_STELE_ERROR] === true;
  }
}

/**
 * Build the error that a server would return, for a request that never reached one.
 * @param {api.ErrorCode} code
 * @param {string} detail
 */
export function rejection(code, detail, title = REJECTIONS[code][1]) {
  const [status] = REJECTIONS[code];
  return new SteleError({ code, status, title, detail, outcome: "not_applied" });
}

/**
 * @param {SteleError} error
 * @returns {SteleError}
 */
export function unsent(error) {
  return Object.assign(error, { outcome: "not_applied" });
}

/**
 * @param {Server} server
 * @param {Response} response
 * @param {Json} value
 */
export function responseError(server, { ok, status, headers, type }, value) {
  const isProblem = headers.get("Content-Type")?.startsWith("application/problem+json");
  if (!ok && isProblem && typeof value?.code === "string")
    return new SteleError({ status, ...value });
  const byProxy = `status ${status} from a proxy in front of ${server.url}`;
  if (status >= 500 || status === 408 || status === 429) {
    return new SteleError({ ...NO_RESPONSE, status, detail: byProxy });
  }
  if (status in PROXY_CODES) return rejection(PROXY_CODES[status], byProxy);
  // Browsers hide the status and the target of a redirect.
  const isRedirect = type === "opaqueredirect" || (!ok && headers.has("Location"));
  const detail = isRedirect
    ? `${server.url} redirects to ${headers.get("Location") ?? "another URL"}; use that URL instead`
    : `${server.url} returned status ${status}, but not as the document API does; check the URL`;
  return new SteleError({
    code: "not-stele",
    status,
    title: "Unexpected response",
    detail,
    outcome: "not_applied",
  });
}

/**
 * Return an exception of a call. If it is the reason of the call's signal, it gets an `outcome`.
 * Programs recognise the reason by its identity, so it is not wrapped. Several calls may share it,
 * and one that may have taken effect decides for all.
 * @param {unknown} error
 * @param {Call} call
 */
export function withAbortOutcome(error, { signal, effects }) {
  if (signal?.aborted && error === signal.reason && typeof error === "object" && error) {
    // Unlike an assignment, this does not throw for a frozen reason.
    if (effects.count) Reflect.set(error, "outcome", "unknown");
    else if (!("outcome" in error)) Reflect.set(error, "outcome", "not_applied");
  }
  return error;
}

/** @param {SteleError} cause */
export function takeOutcomeUnknown(cause) {
  const title = "The take may have erased the document without returning it";
  return new SteleError({ code: "take-outcome-unknown", title, detail: cause.message }, { cause });
}

/**
 * @param {SteleError} error
 * @returns {api.BulkResult}
 */
export function failedResult(error) {
  const { name, ...problem } = error;
  return { status: error.status ?? 503, problem: /** @type {api.Problem} */ (problem) };
}
