// A probe is a harmless request that is hedged in place of one that cannot be.
// The Python client's probing.py explains the rules.

/** @import { Request } from "./types.js" */
/** @import { Server } from "./policy.js" */
import { sleep } from "./time.js";

/** @type {Request} */
export const PROBE = { method: "GET", path: "/probe", hedgeAs: "probe", accepts: () => true };
// A server rejects this read at once.
export const FALLBACK_PATH = "/documents";
// How often a request checks the probe that it waits for, at first and at last.
const POLL_MS_MIN = 1;
const POLL_MS_MAX = 25;

/** A probe with its hedges, whose result all waiting requests share. */
export class Probe {
  /** @type {Server | undefined} */
  winner;

  /**
   * @param {Server} server
   * @param {number} endsAt
   */
  constructor(server, endsAt) {
    this.endsAt = endsAt;
    // Until the end, this is the probed server: a request that cannot wait any longer moves on.
    this.failed = [server];
  }

  /**
   * Wait for the end. A promise would not do: Cloudflare Workers drop it with its sender's request.
   * @param {number} until
   * @param {AbortSignal} [signal]
   */
  async wait(until, signal) {
    for (let pollMs = POLL_MS_MIN; ; pollMs = Math.min(2 * pollMs, POLL_MS_MAX)) {
      const leftMs = Math.min(this.endsAt, until) - performance.now();
      if (leftMs <= 0) return;
      await nap(Math.min(pollMs, leftMs), signal);
    }
  }
}

/**
 * Sleep, even in a test that has replaced setTimeout and never advances its clock.
 * @param {number} ms
 * @param {AbortSignal} [signal]
 */
export function nap(ms, signal) {
  const timeout = AbortSignal.timeout(Math.ceil(ms));
  const timedOut = new Promise((resolve) => timeout.addEventListener("abort", resolve));
  return Promise.race([sleep(ms, signal), timedOut]);
}
