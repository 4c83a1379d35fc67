// Recognises the bodies of successful responses, and prepares them for the caller.

/** @import * as api from "../stele.mjs" */
/** @import { Json } from "./types.js" */
import { bytesOf } from "./content.js";

// What console.log shows of a result. Logs must not get a content, checksum, key, ticket or handle.
const LOGGED_FIELDS = [
  ...["status", "id", "created_at", "delete_at", "generation", "replayed"],
  ...["expires_at", "home"],
];

/**
 * @param {string[]} fields
 * @returns {(value: Json) => boolean}
 */
export function hasTexts(...fields) {
  return (value) => fields.every((field) => typeof value?.[field] === "string");
}

export const isCreated = hasTexts("id", "created_at", "checksum");

/** @param {Json} value */
export function isDocument(value) {
  return isCreated(value) && typeof value.content === "string";
}

/** @param {Json} value */
export function isSubjectPage(value) {
  const { documents, secrets, recoverable, complete } = value ?? {};
  const hasLists = [documents, secrets, recoverable].every(Array.isArray);
  return typeof complete === "boolean" && hasLists && documents.every(isDocument);
}

/** @param {Json} value */
export function isErasure(value) {
  const flags = [value?.unreadable, value?.complete];
  return typeof value?.id === "string" && flags.every((flag) => typeof flag === "boolean");
}

/**
 * Add `data` and `mediaType`. They are not enumerable, so the document's JSON stays the API's, and
 * a copy that leaves out `content` does not reveal it through `data`.
 * @param {Json} document
 * @returns {api.SubjectDocument}
 */
export function withAccessors(document) {
  const value = document.attributes?.media_type ?? null;
  return Object.defineProperty(withData(document), "mediaType", { value });
}

/** @param {Json} result */
export function withData(result) {
  /** @type {Uint8Array | undefined} */
  let data;
  const decode = () =>
    result.encoding === "base64" ? Uint8Array.fromBase64(result.content) : bytesOf(result.content);
  return Object.defineProperty(redacted(result), "data", { get: () => (data ??= decode()) });
}

/**
 * Limit what Node's console.log and util.inspect show of a document or a secret.
 * @template T
 * @param {T} document
 */
export function redacted(document) {
  return Object.defineProperty(document, Symbol.for("nodejs.util.inspect.custom"), {
    value() {
      const shown = Object.keys(this).map((name) => [
        name,
        LOGGED_FIELDS.includes(name) ? Reflect.get(this, name) : "[redacted]",
      ]);
      return Object.fromEntries(shown);
    },
  });
}

/**
 * @param {string} text
 * @returns {Json}
 */
export function parseJson(text) {
  try {
    return JSON.parse(text);
  } catch {
    return undefined; // The caller reports that this is not the API's response.
  }
}
