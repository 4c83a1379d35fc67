// Timers and timeouts.

// Timers overflow beyond this, and then fire at once.
export const TIMER_MS_MAX = 2 ** 31 - 1;
// A timer that is later than this shows a stall. It waits as long again, up to GRACE_MS_MAX.
const LATE_MS = 10;
const GRACE_MS_MAX = 100;
// More than a response of a stub needs to get from its promise to its caller.
const MICROTASKS = 100;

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
  /** @type {PromiseWithResolvers<never>} */
  const { promise: aborted, reject } = Promise.withResolvers();
  /** @type {(reason: unknown) => void} */
  const abort = (reason) => (reject(reason), controller.abort(reason));
  // AbortSignal.any would cost ten times as much CPU time as this listener.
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
    if (isFake(lateMs)) {
      // The test may never advance its clock again, so another timer would not fire.
      cancel = afterMicrotasks(callback);
      return;
    }
    // Even a stall that has only just covered the due time may have held back a response.
    const timer = setTimeout(callback, lateMs > LATE_MS ? Math.min(lateMs, GRACE_MS_MAX) : 1);
    cancel = () => clearTimeout(timer);
  });
  return () => cancel();
}

/**
 * Whether a timer's delay is too round for a real clock.
 * @param {number} lateMs
 */
function isFake(lateMs) {
  // Node's clock counts nanoseconds, but some browsers round theirs to milliseconds.
  const isNode = Reflect.get(globalThis, "process")?.versions?.node;
  return Math.abs(lateMs - (isNode ? Math.round(lateMs) : 0)) < 1e-6;
}

/**
 * Call `callback` once settled promises have had their effects. Returns a function that cancels it.
 * @param {() => void} callback
 */
function afterMicrotasks(callback) {
  let isCancelled = false;
  let chain = Promise.resolve();
  for (let count = 0; count < MICROTASKS; count++) chain = chain.then();
  void chain.then(() => isCancelled || callback());
  return () => void (isCancelled = true);
}

/**
 * @param {number} ms
 * @param {AbortSignal} [signal]
 */
export async function sleep(ms, signal = undefined) {
  signal?.throwIfAborted();
  /** @type {PromiseWithResolvers<void>} */
  const { promise, resolve } = Promise.withResolvers();
  const end = () => resolve();
  const cancelTimer = startTimer(ms, end);
  signal?.addEventListener("abort", end);
  await promise;
  cancelTimer();
  signal?.removeEventListener("abort", end);
  signal?.throwIfAborted();
}
