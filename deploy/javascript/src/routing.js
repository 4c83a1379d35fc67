import { blake2b } from "./blake2b.js";

// How long a server's partitions are cached.
const ROUTING_MS = 60_000;

/**
 * The partitions of one server, which it reports after a request for a document that it does not
 * own. The last 16 bits of an id select its partition, and the id of a key is a keyed BLAKE2b hash.
 * The header names no address, so the client only ever chooses among the URLs that it was given.
 */
export class Routing {
  static #HEADER = /^partitions=([\da-f]+); salt=([\da-f]{2,128}); prefix=([\da-f]*)(;|$)/;
  expiresAt = performance.now() + ROUTING_MS;

  /**
   * @param {string} bitmap
   * @param {number[]} salt
   * @param {number[]} prefix
   */
  constructor(bitmap, salt, prefix) {
    this.bitmap = bitmap;
    this.salt = salt;
    this.prefix = prefix;
  }

  /** @param {string | null} header */
  static parse(header) {
    const found = Routing.#HEADER.exec(header ?? "");
    /** @param {string} hex */
    const bytes = (hex) => (hex.match(/../g) ?? []).map((pair) => parseInt(pair, 16));
    return found ? new Routing(found[1], bytes(found[2]), bytes(found[3])) : undefined;
  }

  /** @param {number} tail */
  owns(tail) {
    const bit = Math.floor((tail * this.bitmap.length * 4) / 2 ** 16);
    return Boolean(parseInt(this.bitmap[bit >> 2], 16) & (8 >> (bit & 3)));
  }

  /** @param {string} key */
  tailOfKey(key) {
    const digest = blake2b([...this.prefix, ...new TextEncoder().encode(key)], this.salt);
    return (digest[14] << 8) | digest[15];
  }
}
