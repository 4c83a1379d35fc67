// Converts content between text, bytes and the fields of the API.

/** @import * as api from "../stele.mjs" */
import { CONTENT_BYTES_MAX, checkText, wrongType } from "./arguments.js";

// Older nodes accept only text, and only up to this size.
const OLD_CONTENT_BYTES_MAX = 2048;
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
  } else if (bytes.length <= OLD_CONTENT_BYTES_MAX) {
    try {
      return { content: new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes) };
    } catch (error) {
      // A TypeError means that it is not text.
      if (/** @type {Error} */ (error).name !== "TypeError") throw error;
    }
  }
  return { content: toBase64(bytes), encoding: "base64" };
}

/** @param {unknown} value */
export function jsonBytes(value) {
  return new TextEncoder().encode(JSON.stringify(value)).length;
}

/** @param {Uint8Array} bytes */
function toBase64(bytes) {
  let binary = "";
  // The number of arguments of a call is limited.
  for (let at = 0; at < bytes.length; at += 8192) {
    binary += Reflect.apply(String.fromCharCode, null, bytes.subarray(at, at + 8192));
  }
  return btoa(binary);
}

/** @param {string} text */
export function fromBase64(text) {
  const binary = atob(text);
  const bytes = new Uint8Array(binary.length);
  for (let at = 0; at < bytes.length; at++) bytes[at] = binary.charCodeAt(at);
  return bytes;
}
