// Checks the caller's arguments. No value is converted: JSON would turn NaN into null, and a Date
// into a string.

/** @import * as api from "../stele.mjs" */
/** @import { Json } from "./types.js" */
import { rejection } from "./errors.js";

// The highest content limit that a cluster can set with documents.content_bytes_max.
export const CONTENT_BYTES_MAX = 1_000_000;
// Wider than today's tickets, whose format belongs to the server. A ticket is end-user input, and
// a server would close the connection on a huge one, which the client would hold against it.
const TICKET = /^[ -~]{1,1024}$/;
// What mail and chat programs insert: white space, soft hyphens and zero-width characters.
const INVISIBLE = /[\s\xad\u200b-\u200f\u2060]+/g;
const PURPOSE_LENGTH_MAX = 128;
const KEY_BYTES_MAX = 255;
const TTL_SECONDS_MAX = 100 * 366 * 24 * 3600;
/** Errors do not quote a ticket, a token or a private key that was passed in the wrong place. */
export const CREDENTIAL = /stele_t_|eyJ[\w-]{16}|AGE-SECRET-KEY-|PRIVATE KEY-----/i;

/**
 * @template {object} T
 * @param {T} value
 * @param {string} name
 * @param {string[]} allowed
 */
export function checkFields(value, name, allowed) {
  if (!isPlainObject(value)) {
    throw wrongType(value, name, `an object with any of ${allowed.join(", ")}`);
  }
  const unknown = Object.keys(value).find((field) => !allowed.includes(field));
  if (unknown === undefined) return value;
  throw new TypeError(
    `${name} has no field ${JSON.stringify(unknown)}; it takes: ${allowed.join(", ")}`,
  );
}

/**
 * @param {unknown} value
 * @param {string} name
 */
export function checkText(value, name) {
  if (typeof value !== "string") throw wrongType(value, name, "a string");
  if (/\p{Surrogate}/u.test(value))
    throw new TypeError(`${name} has a lone surrogate, which UTF-8 can't encode`);
  return value;
}

/**
 * Copy an optional array of strings. An empty one becomes undefined, which JSON omits.
 * @param {unknown} values
 * @param {string} name
 */
export function checkTexts(values, name) {
  if (values != null && !Array.isArray(values)) throw wrongType(values, name, "an array");
  const texts = Array.from(values ?? [], (value) => checkText(value, `an item of ${name}`));
  return texts.length ? texts : undefined;
}

/**
 * Combine attributes, a media type and a home into one JSON object, which the server checks.
 * @param {unknown} attributes
 * @param {unknown} [mediaType]
 * @param {unknown} [home]
 */
export function checkAttributes(attributes, mediaType = undefined, home = undefined) {
  if (attributes != null && !isPlainObject(attributes)) {
    throw wrongType(attributes, "attributes", "an object");
  }
  const combined = checkJson(attributes ?? {}, "attributes");
  if (mediaType != null) {
    combined.media_type ??= checkText(mediaType, "mediaType");
    if (combined.media_type !== mediaType) {
      throw new TypeError("mediaType differs from attributes.media_type; pass one of them");
    }
  }
  if (home != null) {
    combined.home ??= checkText(home, "home");
    if (combined.home !== home) {
      throw new TypeError("home differs from attributes.home; pass one of them");
    }
  }
  return Object.keys(combined).length ? combined : undefined;
}

/**
 * Copy a value that consists of JSON types only.
 * @param {unknown} value
 * @param {string} name
 * @returns {Json}
 */
function checkJson(value, name) {
  if (typeof value === "string") return checkText(value, name);
  if (value == null || typeof value === "boolean" || Number.isFinite(value)) return value;
  if (Array.isArray(value)) return value.map((item) => checkJson(item, `an item of ${name}`));
  if (!isPlainObject(value)) throw wrongType(value, name, "a JSON value");
  const entries = Object.entries(value);
  return Object.fromEntries(entries.map(([key, item]) => [key, checkJson(item, `${name}.${key}`)]));
}

/** @param {unknown} value */
function isPlainObject(value) {
  return Object.prototype.toString.call(value) === "[object Object]";
}

/**
 * Validate a boolean option. The result has its field only if it is true.
 * @param {string} name
 * @param {unknown} [value]
 * @returns {Record<string, true | undefined>}
 */
export function checkFlag(name, value = false) {
  if (typeof value !== "boolean") throw wrongType(value, name, "a boolean");
  return value ? { [name]: true } : {};
}

/**
 * @param {unknown} value
 * @param {string} name
 */
export function checkDuration(value, name) {
  if (typeof value !== "number" || !(value > 0)) throw wrongType(value, name, "a number above 0");
  return value;
}

/**
 * @param {string} key
 * @param {api.ErrorCode} code
 */
export function checkKey(key, code) {
  const bytes = new TextEncoder().encode(checkText(key, "key")).length;
  if (bytes >= 1 && bytes <= KEY_BYTES_MAX) return key;
  // Errors never quote a key: it may be all that protects a document.
  const detail = `it has ${bytes} bytes, but must have 1 to ${KEY_BYTES_MAX} bytes in UTF-8`;
  throw rejection(code, detail, "The key is not valid");
}

/** @param {string} purpose */
export function checkPurpose(purpose) {
  const { length } = [...checkText(purpose, "purpose")];
  if (length >= 1 && length <= PURPOSE_LENGTH_MAX) return purpose;
  const detail = `the purpose has ${length} characters, but must have 1 to ${PURPOSE_LENGTH_MAX}`;
  throw rejection("invalid-document", detail);
}

/**
 * Validate a ticket or a handle as far as a client can. Errors never quote either.
 * @param {unknown} value
 * @param {string} name
 */
export function checkTicket(value, name) {
  if (typeof value !== "string") throw wrongType(value, name, "a string");
  const visible = value.replace(INVISIBLE, "");
  if (TICKET.test(visible)) return visible;
  let problem = visible ? "is too long" : "is empty";
  if (/[^ -~]/.test(visible)) problem = "has extra characters, such as curly quotes or an ellipsis";
  throw rejection("invalid-ticket", `the ${name} ${problem}; pass it unchanged`);
}

/**
 * @param {unknown} ticket
 * @param {string} purpose
 */
export function ticketFields(ticket, purpose) {
  return { purpose: checkPurpose(purpose), ticket: checkTicket(ticket, "ticket") };
}

/** @param {unknown} value */
export function checkExpiry(value) {
  if (value == null) return undefined;
  // Unlike instanceof, the tag also recognises a Date of another realm. An invalid one gives null.
  const isDate = Object.prototype.toString.call(value) === "[object Date]";
  const text = isDate ? /** @type {Date} */ (value).toJSON() : value;
  if (typeof text === "string" && /^\d{4}-[\dT:.-]+(Z|[+-]\d\d:\d\d)$/.test(text)) return text;
  throw new TypeError("expiresAt must be a valid Date, or a time such as 2030-01-01T00:00:00Z");
}

/**
 * @param {unknown} value
 * @param {string} name
 * @param {string} wanted
 */
export function wrongType(value, name, wanted) {
  const isShown = value == null || typeof value === "number";
  const kind = isShown ? String(value) : (value.constructor?.name ?? typeof value);
  return new TypeError(`${name} must be ${wanted}, not ${kind}`);
}

/**
 * @param {unknown} token
 * @param {string} name
 */
export function bearer(token, name) {
  const trimmed = checkText(token, name).trim();
  if (/^[\w.~+/-]+=*$/.test(trimmed)) return `Bearer ${trimmed}`;
  let cause = trimmed ? "has an extra character, such as a quote" : "is empty";
  if (/\s/.test(trimmed)) cause = "has a space or a line break";
  if (/^bearer /i.test(trimmed)) cause = "starts with the word Bearer";
  if (trimmed.includes("\0")) cause = "seems to be from a file in UTF-16";
  const fix = "pass it as `stele token new` printed it";
  throw new TypeError(`${name} is not a valid token, because it ${cause}; ${fix}`);
}

/** @param {number | undefined} generation */
export function checkGeneration(generation) {
  if (generation == null) return {};
  if (Number.isSafeInteger(generation) && generation >= 0) return { generation };
  throw new TypeError("generation must be a whole number, as in document.generation");
}

/**
 * @param {unknown} value
 * @param {string} name
 * @param {number | undefined} generation
 */
export function checkCreatedAt(value, name, generation) {
  if (value == null) return {};
  if (generation == null) throw new TypeError(`${name} needs generation: document.generation ?? 0`);
  const created_at = checkText(value, name);
  if (/^\d{4}-[\dTZ:.+-]+$/.test(created_at)) return { created_at };
  throw new TypeError(`${name} must be a time, as in document.created_at`);
}

/**
 * @param {string} ifMatch
 * @param {number | undefined} generation
 */
export function entityTag(ifMatch, generation) {
  const checksum = checkText(ifMatch, "ifMatch").replace(/^"|"$/g, "").toLowerCase();
  if (ifMatch === "*") return ifMatch;
  if (/^[0-9a-f]{64}$/.test(checksum)) return `"${checksum}${generation ? `-${generation}` : ""}"`;
  throw new TypeError('ifMatch must be "*" or a checksum, as in document.checksum');
}

/**
 * Return the servers of each region, in order of preference. A plain list keeps its order, and each
 * of its servers may be in another region.
 * @param {unknown} urls
 */
export function parseRegions(urls) {
  if (urls instanceof URL || !isPlainObject(urls)) {
    return (Array.isArray(urls) ? urls : [urls]).map((url) => [parseServer(url)]);
  }
  return Object.entries(/** @type {object} */ (urls)).map(([name, region]) => {
    const servers = [region].flat().map(parseServer);
    if (!servers.length) throw new TypeError(`region "${name}" has no URL; pass at least one`);
    // Each client has its own order, so that many clients use all nodes evenly.
    const ranked = servers.map((server) => ({ server, rank: Math.random() }));
    return ranked.sort((a, b) => a.rank - b.rank).map(({ server }) => server);
  });
}

/** @param {unknown} given */
function parseServer(given) {
  const text = (given instanceof URL ? given.href : checkText(given, "a URL")).trim();
  // The message leaves out a URL that may contain a password.
  const shown = text.includes("@") || CREDENTIAL.test(text) ? "" : ` "${text}"`;
  const invalid = new TypeError(`the URL${shown} is not valid; use one like http://127.0.0.1:8080`);
  if (!/^https?:\/\/[^\s?#]+$/i.test(text)) throw invalid;
  try {
    const { origin, pathname, username, password } = new URL(text);
    const basicAuth =
      username || password ? `Basic ${btoa(unescape(`${username}:${password}`))}` : undefined;
    const url = origin + pathname.replace(/\/+$/, "").replace(/\/documents$/, "");
    return { url, basicAuth };
  } catch {
    throw invalid;
  }
}

/** @param {Uint8Array} bytes */
export function checkContentSize(bytes) {
  if (bytes.length > CONTENT_BYTES_MAX) {
    throw rejection(
      "content-too-large",
      `content is ${bytes.length} bytes; no cluster accepts more than ${CONTENT_BYTES_MAX}`,
    );
  }
}

/** @param {number | undefined} ttlSeconds */
export function checkTtl(ttlSeconds) {
  if (ttlSeconds != null && !Number.isInteger(ttlSeconds)) {
    throw wrongType(ttlSeconds, "the TTL", "a whole number of seconds");
  }
  if (ttlSeconds != null && (ttlSeconds < 1 || ttlSeconds > TTL_SECONDS_MAX)) {
    throw rejection(
      "invalid-document",
      `the TTL is ${ttlSeconds}; it must be from 1 to ${TTL_SECONDS_MAX} seconds`,
    );
  }
  return ttlSeconds ?? undefined;
}
