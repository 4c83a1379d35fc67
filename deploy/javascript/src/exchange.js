// Sends one request with fetch, and finds out whether a failed one has left the process.

/** @import { Http2Session } from "./liveness.js" */
/** @import { Server } from "./policy.js" */
import { NO_RESPONSE, SteleError, unsent } from "./errors.js";
import { closeIfDead } from "./liveness.js";
import { Timeout, sleep, startPatientTimer, withTimeout } from "./time.js";

// By this header, the client recognises its own request among those that Node reports.
const ATTEMPT_HEADER = "Request-Attempt";
// Node's codes for a certificate that it has rejected. A server's own alerts start with ERR_SSL.
const BAD_CERTIFICATE = /^(?!ERR_SSL_).*CERT|^UNABLE_TO_VERIFY_LEAF_SIGNATURE$/;
/** @type {Record<string, string>} */
const CERTIFICATE_REMEDIES = {
  CERT_HAS_EXPIRED: "renew it or its CA's certificate, or correct this machine's clock",
  CERT_NOT_YET_VALID: "correct the clock of this machine or of the one that issued it",
  ERR_TLS_CERT_ALTNAME_INVALID: "use a host name that the certificate lists",
};

/**
 * A request of undici.
 * @typedef {{ origin: string, headers: unknown, abort: unknown, aborted: boolean }} NodeRequest
 */
/**
 * The fields of all messages that the client listens to.
 * @typedef {object} Message
 * @property {NodeRequest} request
 * @property {{ session?: Http2Session }} stream
 * @property {Record<string, string>} headers
 */
/** @typedef {(message: Message) => void} Listener */
/** @typedef {Record<"subscribe" | "unsubscribe", (listener: Listener) => void>} Channel */

/**
 * Observes whether Node's fetch has started to write a request. Its errors cannot tell: a timeout
 * or a reset looks the same before and after that. Other runtimes offer no way to find out.
 */
export class Delivery {
  // The observed requests by their ATTEMPT_HEADER.
  /** @type {Map<string, Delivery>} */
  static #observed = new Map();
  // For each origin, the last request that was given up while it waited for its TLS connection.
  /** @type {Map<string, { send: unknown, request: WeakRef<NodeRequest> }>} */
  static #abandoned = new Map();
  static #count = 0;
  /** @type {[Channel, Listener][] | undefined} */
  static #channels;
  /** @type {Record<string, Listener>} */
  static #listeners = {
    "undici:request:create": ({ request }) => {
      const delivery = Delivery.#of(request);
      if (delivery) delivery.#requests.push(request);
      else Delivery.#followQueue(request);
    },
    "undici:client:sendHeaders": ({ request }) => {
      const delivery = Delivery.#of(request);
      if (delivery) delivery.#isWritten = true;
    },
    "http2.client.stream.created": ({ stream, headers }) => {
      const name = Object.keys(headers).find(isAttemptHeader);
      const delivery = name && Delivery.#observed.get(headers[name]);
      if (delivery) delivery.http2Session = stream.session;
    },
  };
  // The time separates the copies of this module. Next.js forbids random numbers in a prerender.
  #id = `${performance.now()}-${Delivery.#count++}`;
  // undici's own requests. A wrapper of fetch may send none, or several.
  /** @type {NodeRequest[]} */
  #requests = [];
  #isWritten = false;
  #send = fetch;
  #serverUrl;
  /**
   * The connection that has carried the request, if it speaks HTTP/2.
   * @type {Http2Session | undefined}
   */
  http2Session;

  /** @param {string} serverUrl */
  constructor(serverUrl) {
    this.#serverUrl = serverUrl;
  }

  static isObservable() {
    if (!Delivery.#channels) {
      // An import of a Node module would break this file in browsers and bundlers.
      const process = Reflect.get(globalThis, "process");
      const { undici, bun, deno } = process?.versions ?? {};
      const isNode = undici && !bun && !deno;
      const node = isNode && process.getBuiltinModule("node:diagnostics_channel");
      const listeners = node ? Object.entries(Delivery.#listeners) : [];
      Delivery.#channels = listeners.map(([name, listener]) => [node.channel(name), listener]);
    }
    return Delivery.#channels.length > 0;
  }

  /**
   * This runs for every request of the process, and an exception here would end the process.
   * @param {NodeRequest} request
   */
  static #of({ headers }) {
    if (!Array.isArray(headers)) return undefined;
    const at = headers.findIndex(isAttemptHeader);
    return at < 0 ? undefined : Delivery.#observed.get(headers[at + 1]);
  }

  /**
   * After a failed handshake, undici starts one for the next queued request, even if that has been
   * given up too.
   * @param {NodeRequest} request
   */
  static #followQueue(request) {
    const earlier = Delivery.#abandoned.get(request.origin);
    if (earlier && !isConnecting(earlier.request.deref())) earlier.request = new WeakRef(request);
  }

  /**
   * Start observing. Returns the headers to add to the request.
   * @returns {Record<string, string>}
   */
  start() {
    if (!Delivery.isObservable()) return {};
    if (Delivery.#isIdle) {
      for (const [channel, listener] of Delivery.#channels ?? []) channel.subscribe(listener);
    }
    Delivery.#observed.set(this.#id, this);
    return { [ATTEMPT_HEADER]: this.#id };
  }

  static get #isIdle() {
    return !Delivery.#observed.size && !Delivery.#abandoned.size;
  }

  stop() {
    const request = this.#handshaking;
    if (request) {
      Delivery.#abandoned.set(request.origin, { send: this.#send, request: new WeakRef(request) });
    }
    for (const [origin, earlier] of Delivery.#abandoned) {
      if (!isConnecting(earlier.request.deref())) Delivery.#abandoned.delete(origin);
    }
    if (!Delivery.#observed.delete(this.#id) || !Delivery.#isIdle) return;
    for (const [channel, listener] of Delivery.#channels ?? []) channel.unsubscribe(listener);
  }

  /** Whether the request has reached Node's HTTP client. */
  get isSeen() {
    return this.#requests.length > 0;
  }

  /** Whether it is certain that no byte of the request has been written so far. */
  get isUnwritten() {
    if (!this.isSeen) return this.#isQueued;
    // A request has `abort` once it has a connection, just before its headers are reported.
    return !this.#isWritten && this.#requests.every(({ abort }) => abort === null);
  }

  /** The request of this delivery that waits for a TLS connection, if there is one. */
  get #handshaking() {
    return this.#serverUrl.startsWith("https:") ? this.#requests.find(isConnecting) : undefined;
  }

  /**
   * Until a TLS handshake has settled the version of HTTP, undici queues all other requests to that
   * server, and reports none of them. Another fetch function might not use undici at all.
   */
  get #isQueued() {
    const earlier = Delivery.#abandoned.get(new URL(this.#serverUrl).origin);
    if (earlier?.send === this.#send && isConnecting(earlier.request.deref())) return true;
    return [...Delivery.#observed.values()].some(
      (other) =>
        other.#serverUrl === this.#serverUrl && other.#send === this.#send && other.#handshaking,
    );
  }
}

/** @param {any} name */
function isAttemptHeader(name) {
  return name?.toLowerCase?.() === ATTEMPT_HEADER.toLowerCase();
}

/** @param {NodeRequest | undefined} request */
function isConnecting(request) {
  return request?.abort === null && !request.aborted;
}

/**
 * Send one request. Returns its `response` and `text`, or the `failure` of the network. Any other
 * exception passes unchanged, because frameworks such as Next.js throw their signals from fetch.
 * @param {Server} server
 * @param {string} url
 * @param {RequestInit & { headers: Record<string, string> }} init
 * @param {{ timeoutMs: number, connectMs?: number, signal?: AbortSignal }} limits
 * @returns {Promise<{ response: Response, text: string } | { failure: SteleError }>}
 */
export async function exchange(server, url, init, { timeoutMs, connectMs = timeoutMs, signal }) {
  const delivery = new Delivery(server.url);
  const headers = { ...init.headers, ...delivery.start() };
  /** @type {Promise<Response> | undefined} */
  let fetching;
  /** @type {Response | undefined} */
  let response;
  const isUnwritten = () => !response && delivery.isUnwritten;
  let cancelTimer = () => {};
  try {
    return await withTimeout(timeoutMs, signal, async (attemptSignal, abort) => {
      if (connectMs < timeoutMs) {
        const giveUp = () => abort(new Timeout(`no connection within ${Math.round(connectMs)} ms`));
        cancelTimer = startPatientTimer(connectMs, () => isUnwritten() && giveUp());
      }
      response = await (fetching = fetch(url, { ...init, headers, signal: attemptSignal }));
      return { response, text: await response.text() };
    });
  } catch (/** @type {any} */ cause) {
    // This includes an attempt that its caller or a hedge has cut short, as all of them may be.
    if (delivery.http2Session) closeIfDead(delivery.http2Session);
    signal?.throwIfAborted();
    if (!response && !delivery.isSeen && !isNetworkFailure(cause)) throw cause;
    // A wrapper of fetch that drops the signal would still send the request, once it can connect.
    const isUnsent = isUnwritten()
      ? (await hasRejected(fetching)) && isUnwritten()
      : !delivery.isSeen && !response && isConnectFailure(cause.cause);
    const failure = networkError(server, cause);
    return { failure: isUnsent ? unsent(failure) : failure };
  } finally {
    cancelTimer();
    delivery.stop();
  }
}

/** @param {unknown} promise */
function hasRejected(promise) {
  const rejected = Promise.resolve(promise).then(
    () => false,
    () => true,
  );
  return Promise.race([rejected, sleep(1).then(() => false)]);
}

/**
 * Whether an exception of fetch reports a failure of the network.
 * @param {any} error
 */
function isNetworkFailure(error) {
  // The standard prescribes a TypeError. The other names come from timeouts in wrappers of fetch.
  if (["TypeError", "AbortError", "TimeoutError"].includes(error?.name)) return true;
  // Bun and node-fetch set errno, and Cloudflare Workers set retryable.
  return error instanceof Timeout || error?.errno !== undefined || error?.retryable === true;
}

/**
 * Whether the cause of a failed fetch in Node proves that there was no connection.
 * @param {any} cause
 * @returns {boolean}
 */
function isConnectFailure(cause) {
  // Node has tried each address of a name.
  if (cause?.errors?.length) return cause.errors.every(isConnectFailure);
  // A code such as EHOSTUNREACH can also end a connection that has carried the request.
  if (cause?.syscall) return ["connect", "getaddrinfo"].includes(cause.syscall);
  const isCode = /^(ECONNREFUSED|ENOTFOUND|EAI_AGAIN|UND_ERR_CONNECT_TIMEOUT)$/.test(cause?.code);
  return isCode || BAD_CERTIFICATE.test(cause?.code) || cause?.message === "bad port";
}

/**
 * @param {Server} server
 * @param {any} cause
 */
export function networkError(server, cause) {
  const reason = cause.cause?.message || cause.cause?.code || cause.message;
  const code = cause.cause?.code ?? cause.code;
  if (BAD_CERTIFICATE.test(code)) {
    const remedy = CERTIFICATE_REMEDIES[code] ?? "set NODE_EXTRA_CA_CERTS to the cluster's ca.crt";
    const detail = `${server.url}: ${reason}; ${remedy}`;
    const title = "The certificate is not trusted";
    return new SteleError({ code: "untrusted", title, detail, retryable: true }, { cause });
  }
  return new SteleError({ ...NO_RESPONSE, detail: `${server.url}: ${reason}` }, { cause });
}
