// Timers and timeouts.

// Timers overflow beyond this, and then fire at once.
export const TIMER_MS_MAX = 2 ** 31 - 1;
// A timer that is later than this shows a stall. It waits as long again, up to GRACE_MS_MAX.
const LATE_MS = 10;
// Only fake timers are as punctual as this.
const PUNCTUAL_MS = 0.001;
const GRACE_MS_MAX = 100;

export class Timeout extends Error {}

/**
 * Run `task(signal, abort)`. Reject when `ms` have passed, `outer` aborts or the task calls
 * `abort`, and abort the task's signal then.
 * @template T
 * @param {number} ms
 * @param {AbortSignal | undefined} outer
 * @param {(signal: AbortSignal, abort: (reason: unknown) => void) => Promise<T>} task
 */
export async function withTimeout(ms, outer, task) {
  outer?.throwIfAborted();
  const controller = new AbortController();
  /** @type {(reason: unknown) => void} */
  let abort = () => {};
  /** @type {Promise<never>} */
  const aborted = new Promise((_, reject) => {
    abort = (reason) => (reject(reason), controller.abort(reason));
  });
  const forward = () => abort(outer?.reason);
  const cancelTimer = startPatientTimer(ms, () =>
    abort(new Timeout(`timed out after ${Math.round(ms)} ms`)),
  );
  outer?.addEventListener("abort", forward);
  try {
    return await Promise.race([aborted, task(controller.signal, abort)]);
  } finally {
    cancelTimer();
    outer?.removeEventListener("abort", forward);
  }
}

/**
 * Like setTimeout, but never early by performance.now. Returns a function that cancels it.
 * @param {number} ms
 * @param {() => void} callback
 */
function startTimer(ms, callback) {
  const due = performance.now() + ms;
  const check = () => {
    const leftMs = due - performance.now();
    if (leftMs > 0) timer = setTimeout(check, Math.min(Math.ceil(leftMs), TIMER_MS_MAX));
    else callback();
  };
  let timer = setTimeout(check, Math.min(Math.max(ms, 0), TIMER_MS_MAX));
  return () => clearTimeout(timer);
}

/**
 * Like startTimer, but lets a response win that has already arrived. After the process has stalled,
 * as under a CPU limit, the event loop runs its overdue timers before it reads its sockets.
 * @param {number} ms
 * @param {() => void} callback
 */
export function startPatientTimer(ms, callback) {
  const due = performance.now() + Math.max(ms, 0);
  let cancel = startTimer(ms, () => {
    const lateMs = performance.now() - due;
    // A test that has advanced its clock by `ms` may never advance it again.
    if (lateMs < PUNCTUAL_MS) return callback();
    // Even a stall that has only just covered the due time may have held back a response.
    const timer = setTimeout(callback, lateMs > LATE_MS ? Math.min(lateMs, GRACE_MS_MAX) : 1);
    cancel = () => clearTimeout(timer);
  });
  return () => cancel();
}

/**
 * @param {number} ms
 * @param {AbortSignal} [signal]
 */
export async function sleep(ms, signal = undefined) {
  signal?.throwIfAborted();
  await new Promise((resolve) => {
    const end = () => {
      cancelTimer();
      signal?.removeEventListener("abort", end);
      resolve(undefined);
    };
    const cancelTimer = startTimer(ms, end);
    signal?.addEventListener("abort", end);
  });
  signal?.throwIfAborted();
}
