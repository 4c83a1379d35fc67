// Builds requests from operations.

/** @import * as api from "../stele.mjs" */
/** @import { Call, HedgeKind, Json, Kind, Operation, Request } from "./types.js" */
import { checkFlag, checkText, checkTexts, checkTtl, wrongType } from "./arguments.js";
import { jsonBytes } from "./content.js";
import { SteleError, rejection } from "./errors.js";
import { HEDGED_BODY_BYTES_MAX } from "./hedging.js";
import { hasChosenKey, randomKey } from "./operations.js";

export const ERASE_SUBJECT_PATH = "/subjects/erase";
export const SECRETS_PATH = "/secrets";
export const TAKE_SECRET_PATH = "/secrets/take";
export const WITHDRAW_PATH = "/secrets/withdraw";
export const PRINTABLE_ASCII = /^[ -~]+$/;
// A server rejects a delete with "generation-required" if it needs the number.
export const UNKNOWN_GENERATION = "unknown";
// By this header, a server recognises a put, a take or a withdrawal that arrives twice.
export const NONCE_HEADER = "Request-Nonce";
// By this one, it recognises the retry of a delete that does not know its generation.
export const DELETE_NONCE_HEADER = "Delete-Nonce";
const BULK_PATH = "/documents/_bulk";
// Below nginx's default limit of 1 MiB. A larger operation is sent alone.
const BULK_BYTES_MAX = 1_000_000;

/** @param {api.PutOptions} options */
export function putHeaders({ ttlSeconds, mediaType, home, subjects, createOnly }) {
  /** @type {Record<string, string>} */
  const headers = checkFlag("createOnly", createOnly).createOnly ? { "If-None-Match": "*" } : {};
  // Without the header, documents.object_ttl_s would apply, which a create does not have.
  headers["Stele-TTL"] = `${checkTtl(ttlSeconds) ?? 0}`;
  if (mediaType != null) {
    if (!PRINTABLE_ASCII.test(checkText(mediaType, "mediaType")) || !mediaType.trim()) {
      throw rejection("invalid-header", "the media type must be ASCII text such as image/png");
    }
    headers["Content-Type"] = mediaType;
  }
  if (home != null) {
    if (!PRINTABLE_ASCII.test(checkText(home, "home")) || !home.trim()) {
      throw rejection("invalid-header", "the home must be the name of a region, such as a");
    }
    headers["Stele-Home"] = home;
  }
  const encoded = checkTexts(subjects, "subjects")?.map(encodeURIComponent);
  if (encoded?.includes("")) {
    throw rejection("invalid-header", "a subject is empty; pass text such as user:42");
  }
  return encoded ? { ...headers, "Stele-Subject": encoded.join() } : headers;
}

/**
 * Return the header that spares creates an election, if this client has generated all their keys.
 * @param {Operation[]} operations
 * @returns {Record<string, string>}
 */
export function uniqueKeyHeaders(operations) {
  const creates = operations.filter(({ op }) => op === "create");
  const isUnique = creates.length > 0 && !creates.some((operation) => operation[hasChosenKey]);
  return isUnique ? { Prefer: "unique-key" } : {};
}

/**
 * Whether a request writes a key that the caller has chosen.
 * @param {Request} request
 */
export function setsChosenKey({ method, operation, operations = [] }) {
  return method === "PUT" || [operation, ...operations].some((each) => each?.[hasChosenKey]);
}

/**
 * Return a request with only the creates of another, which their keys make safe to repeat.
 * @param {Request} request
 * @returns {Request}
 */
export function onlyCreates(request) {
  if (request.path !== BULK_PATH || request.standsFor) return request;
  return bulkRequest((request.operations ?? []).filter(({ op }) => op === "create"));
}

/**
 * Return "stores" for a request that may store a document with the consent of a single region, and
 * else "others". Each kind fails over by itself. A take, for example, fails while any region is
 * unreachable, and that must not send later puts to a region that lacks their keys' history.
 * @param {Request} request
 * @param {Call} call
 * @returns {Kind}
 */
export function kindOf(request, { consistency }) {
  const { method, path, headers } = request.standsFor ?? request;
  const isPut = method === "PUT" && !headers?.["If-None-Match"];
  const isCreate = method === "POST" && ["/documents", BULK_PATH, SECRETS_PATH].includes(path);
  return (isPut || isCreate) && consistency !== "each_quorum" ? "stores" : "others";
}

/**
 * Return how to hedge a create whose key is not the caller's.
 * @param {Record<string, unknown>} body
 * @returns {HedgeKind | undefined}
 */
export function hedgeKind(body) {
  // A create that arrives late could follow the erasure of its subject.
  return !body.subjects && jsonBytes(body) <= HEDGED_BODY_BYTES_MAX ? "create" : undefined;
}

/** @param {Operation} operation */
export function requestFor(operation) {
  const { op, id, key, erase } = operation;
  const query = id ? [] : [`key=${encodeURIComponent(key ?? "")}`];
  if (erase) query.push("erase=true");
  const path = id ? `/documents/${id}` : "/documents";
  return { method: op.toUpperCase(), path, query, operation, operations: [operation] };
}

/**
 * @param {Operation[]} operations
 * @param {string} [nonce] The retries of its deletes need the same one.
 * @returns {Request}
 */
export function bulkRequest(operations, nonce = "") {
  const accepts = hasResults(operations.length);
  const headers = uniqueKeyHeaders(operations);
  if (operations.some(({ op }) => op === "delete")) {
    headers["Stele-Generation"] = UNKNOWN_GENERATION;
    headers[DELETE_NONCE_HEADER] = nonce;
  }
  return { method: "POST", path: BULK_PATH, body: { operations }, headers, operations, accepts };
}

/**
 * Return the bulk request for the encoded operations of several calls like the one of `single`.
 * @param {Request} single
 * @param {string[]} encoded
 * @returns {Request}
 */
export function combinedRequest(single, encoded) {
  const nonce = single.headers?.[DELETE_NONCE_HEADER];
  const { headers } = bulkRequest([/** @type {Operation} */ (single.combinesAs)], nonce);
  return {
    method: "POST",
    path: BULK_PATH,
    headers: { ...headers, "Content-Type": "application/json", "Stele-Combined": "true" },
    bytes: `{"operations":[${encoded.join()}]}`,
    accepts: hasResults(encoded.length),
    hedgeAs: single.hedgeAs,
    standsFor: single,
  };
}

/**
 * @param {number} count
 * @returns {(value: Json) => boolean}
 */
function hasResults(count) {
  return (value) =>
    Array.isArray(value?.results) &&
    value.results.length === count &&
    value.results.every((/** @type {Json} */ result) => Number.isInteger(result?.status));
}

/** @param {(Operation | SteleError)[]} operations */
export function splitByBytes(operations) {
  /** @type {(Operation | SteleError)[][]} */
  const batches = [[]];
  let batchBytes = 0;
  for (const operation of operations) {
    const size = operation instanceof SteleError ? 0 : jsonBytes(operation) + 1;
    if (batchBytes && batchBytes + size > BULK_BYTES_MAX) {
      batches.push([]);
      batchBytes = 0;
    }
    batches[batches.length - 1].push(operation);
    batchBytes += size;
  }
  return batches;
}

/**
 * Return the headers by which a server recognises the repeat of a take.
 * @param {unknown} isRepeatable
 */
export function takeHeaders(isRepeatable = true) {
  if (typeof isRepeatable !== "boolean") throw wrongType(isRepeatable, "repeatable", "a boolean");
  const headers = { [NONCE_HEADER]: randomKey(), ...(isRepeatable && { Prefer: "repeatable" }) };
  return { headers, isRepeatable };
}
