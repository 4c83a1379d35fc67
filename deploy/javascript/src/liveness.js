// Retires an HTTP/2 connection that has died silently, as after a firewall's restart. Node closes a
// connection of HTTP/1.1 when its request is aborted. With HTTP/2, it only resets the stream, and
// sends all later requests over the same connection until TCP gives up, minutes later.

import { startPatientTimer } from "./time.js";

// A server acknowledges a ping at once, however slow its requests are.
const PING_TIMEOUT_MS = 2000;

/**
 * A ClientHttp2Session of Node.
 * @typedef {object} Http2Session
 * @property {boolean} closed
 * @property {boolean} destroyed
 * @property {{ bytesRead: number }} socket
 * @property {(callback: () => void) => boolean} ping
 * @property {(error: Error) => void} destroy
 */

/** @type {WeakSet<Http2Session>} */
const pinged = new WeakSet();

/**
 * Ping a connection on which a request has got no response, and close it if nothing arrives.
 * @param {Http2Session} session
 */
export function closeIfDead(session) {
  if (session.closed || session.destroyed || pinged.has(session)) return;
  pinged.add(session);
  const { bytesRead } = session.socket;
  const cancelTimer = startPatientTimer(PING_TIMEOUT_MS, () => {
    pinged.delete(session);
    // On a slow network, the acknowledgement may be queued behind other data.
    if (session.destroyed || session.socket.bytesRead > bytesRead) return;
    session.destroy(new Error(`no response to a ping within ${PING_TIMEOUT_MS} ms`));
  });
  session.ping(() => {
    cancelTimer();
    pinged.delete(session);
  });
}
