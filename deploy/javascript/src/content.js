// Converts content between text, bytes and the fields of the API.

/** @import * as api from "../stele.mjs" */
import { CONTENT_BYTES_MAX, checkText, wrongType } from "./arguments.js";

// JSON escapes can make text six times as long. Beyond this size, base64 is always shorter.
const ESCAPED_BYTES_MAX = Math.floor((CONTENT_BYTES_MAX * 4) / 3) + 4;

/** @param {api.Content} content */
export function bytesOf(content) {
  if (typeof content === "string") return new TextEncoder().encode(checkText(content, "content"));
  // Unlike instanceof, the tag also recognises values of another realm, such as a test sandbox.
  const kind = content?.[Symbol.toStringTag];
  if (kind === "Uint8Array") return /** @type {Uint8Array} */ (content);
  if (kind === "ArrayBuffer") return new Uint8Array(content);
  throw wrongType(content, "content", "a string, a Uint8Array or an ArrayBuffer");
}

/**
 * @param {api.Content} content
 * @param {Uint8Array} bytes
 */
export function contentField(content, bytes) {
  if (typeof content === "string") {
    const isShort = bytes.length * 6 < ESCAPED_BYTES_MAX;
    if (isShort || jsonBytes(content) <= ESCAPED_BYTES_MAX) return { content };
  }
  return { content: bytes.toBase64(), encoding: "base64" };
}

/** @param {unknown} value */
export function jsonBytes(value) {
  return new TextEncoder().encode(JSON.stringify(value)).length;
}
