// Builds operations in the format of bulk requests. `keyCode` is the server's code for an invalid
// key.

/** @import * as api from "../stele.mjs" */
/** @import { Operation } from "./types.js" */
import {
  CREDENTIAL,
  checkAttributes,
  checkContentSize,
  checkCreatedAt,
  checkFields,
  checkFlag,
  checkGeneration,
  checkKey,
  checkText,
  checkTexts,
  checkTtl,
  wrongType,
} from "./arguments.js";
import { bytesOf, contentField } from "./content.js";
import { SteleError, rejection } from "./errors.js";

export const TICKET_PREFIX = "stele_t_";
const UUID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i;
// These fields are allowed so that a returned document can be passed to get, delete and take.
const DOCUMENT_FIELDS = [
  ...["content", "encoding", "attributes", "status"],
  ...["created_at", "delete_at", "checksum", "generation", "replayed"],
];
const BULK_CREATE_FIELDS = [
  ...["op", "content", "encoding", "idempotency_key", "ttl_seconds", "attributes", "subjects"],
  ...["expires_at_ms", "reuse_expired_key", "predecessor", "subject_hashes", "subject_key_id"],
];
export const hasChosenKey = Symbol("hasChosenKey");

/**
 * @param {api.Content} content
 * @param {string | undefined} key
 * @param {number | undefined} ttlSeconds
 * @param {object} checkedFields
 * @param {api.ErrorCode} keyCode
 * @returns {Operation & { idempotency_key: string }}
 */
export function createOperation(content, key, ttlSeconds, checkedFields, keyCode) {
  const bytes = bytesOf(content);
  const isChosen = key != null && key !== "";
  const ttl_seconds = checkTtl(ttlSeconds);
  const idempotency_key = isChosen ? checkKey(key, keyCode) : randomKey();
  checkContentSize(bytes);
  const fields = { idempotency_key, ttl_seconds, ...checkedFields, [hasChosenKey]: isChosen };
  return { op: "create", ...contentField(content, bytes), ...fields };
}

/**
 * @param {string} op
 * @param {{ id?: string, key?: string, checksum?: string }} name
 * @param {api.ErrorCode} keyCode
 * @returns {Operation}
 */
export function namedOperation(op, name, keyCode) {
  const { id, checksum } = name ?? {};
  // A subject's documents have both names.
  const key = id != null && checksum != null ? undefined : name?.key;
  if ((id == null) === (key == null)) throw new TypeError("give { id } or { key }");
  checkFields(name, "the document's name", ["id", "key", ...DOCUMENT_FIELDS]);
  if (key != null) return { op, key: checkKey(key, keyCode) };
  // Anything but a UUID could lead to another path.
  const text = checkText(id, "id");
  if (UUID.test(text)) return { op, id: text.toLowerCase() };
  if (text.includes(TICKET_PREFIX)) {
    throw rejection("invalid-id", "this is a secret's ticket; pass it to stele.secrets.take");
  }
  const shown = CREDENTIAL.test(text)
    ? "a ticket, token or key"
    : JSON.stringify(text.slice(0, 80));
  throw rejection("invalid-id", `${shown} is not a UUID`);
}

/**
 * Check a name of getMany. If a server would reject it, return that SteleError.
 * @param {api.DocumentName} name
 * @param {number} index
 */
export function getOperation(name, index) {
  try {
    return namedOperation("get", name, "invalid-query");
  } catch (error) {
    if (error instanceof SteleError) return error;
    throw new TypeError(`names[${index}]: ${/** @type {Error} */ (error).message}`, {
      cause: error,
    });
  }
}

/**
 * Check an operation. If a server would reject one of its values, return that SteleError.
 * @param {api.BulkOperation} given
 * @param {number} index
 * @returns {Operation | SteleError}
 */
export function bulkOperation(given, index) {
  try {
    if (given?.op === "create") {
      checkFields(given, "a create", BULK_CREATE_FIELDS);
      if (given.encoding != null && given.encoding !== "base64") {
        throw new TypeError('encoding must be "base64", or be left out');
      }
      return createOperation(
        given.encoding ? Uint8Array.fromBase64(checkText(given.content, "content")) : given.content,
        given.idempotency_key,
        given.ttl_seconds,
        checkBulkCreateFields(given),
        "invalid-document",
      );
    }
    if (given?.op !== "get" && given?.op !== "delete")
      throw new TypeError('op must be "create", "get" or "delete"');
    const ofDelete = given.op === "delete" ? ["erase", "generation", "created_at"] : [];
    const fields = checkFields(given, `a ${given.op}`, ["op", "id", "key", ...ofDelete]);
    const { op, erase, generation, created_at, ...name } = /** @type {api.BulkDelete} */ (fields);
    const options = {
      ...checkFlag("erase", erase),
      ...checkGeneration(generation),
      ...checkCreatedAt(created_at, "created_at", generation),
    };
    return { ...options, ...namedOperation(op, name, "invalid-document") };
  } catch (error) {
    if (error instanceof SteleError) return error;
    throw new TypeError(`operations[${index}]: ${/** @type {Error} */ (error).message}`, {
      cause: error,
    });
  }
}

/**
 * Check the types of a bulk create's optional fields. The server checks their values.
 * @param {api.BulkCreate} given
 */
function checkBulkCreateFields(given) {
  if (given.expires_at_ms != null && !Number.isSafeInteger(given.expires_at_ms)) {
    throw wrongType(given.expires_at_ms, "expires_at_ms", "a whole number of milliseconds");
  }
  if (given.predecessor != null && !Number.isSafeInteger(given.predecessor)) {
    throw wrongType(given.predecessor, "predecessor", "the number in problem.predecessor");
  }
  const subject_hashes = checkTexts(given.subject_hashes, "subject_hashes");
  return {
    attributes: checkAttributes(given.attributes),
    subjects: checkTexts(given.subjects, "subjects"),
    expires_at_ms: given.expires_at_ms ?? undefined,
    ...checkFlag("reuse_expired_key", given.reuse_expired_key),
    predecessor: given.predecessor ?? undefined,
    subject_hashes,
    subject_key_id: subject_hashes && checkText(given.subject_key_id, "subject_key_id"),
  };
}

// crypto.randomUUID is missing on pages without HTTPS.
export function randomKey() {
  return crypto.getRandomValues(new BigUint64Array(2)).join("-");
}
